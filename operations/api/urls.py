"""All routes of the API, without a trailing slash. A project includes them below any prefix."""

from operations.api import cancel_urls, health_urls, staff_urls, status_urls

urlpatterns = [
    *status_urls.urlpatterns,
    *cancel_urls.urlpatterns,
    *staff_urls.urlpatterns,
    *health_urls.urlpatterns,
]
