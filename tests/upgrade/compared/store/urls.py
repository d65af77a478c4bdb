from django.urls import include, path

from operations.api import SubmitView
from store.operations import charge

urlpatterns = [
    path("charges", SubmitView.as_view(kind=charge)),
    path("", include("operations.api.urls")),
]
