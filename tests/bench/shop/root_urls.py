from django.apps import apps
from django.urls import include, path

from tests.bench.shop import MODULE

urlpatterns = [path("api/v1/", include("tests.bench.shop.urls"))]
if MODULE in ("sekali", "task_endpoint"):
    urlpatterns.append(path("api/v1/", include("operations.api.urls")))
if apps.is_installed("django.contrib.admin"):
    from django.contrib import admin

    urlpatterns.append(path("admin/", admin.site.urls))
