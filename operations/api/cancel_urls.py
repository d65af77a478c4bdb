"""The route with which users cancel their own calls."""

from django.urls import path

from operations.api.operation_views import OperationCancel

urlpatterns = [
    path("operations/<str:id>/cancel", OperationCancel.as_view()),
]
