"""The routes with which users list their own calls and read their status."""

from django.urls import path

from operations.api.operation_views import OperationDetail, OperationList
from operations.http.addresses import OPERATIONS

urlpatterns = [
    path("operations", OperationList.as_view(), name=OPERATIONS),
    path("operations/<str:id>", OperationDetail.as_view()),
]
