"""Correct views, in which a type checker must find nothing."""

from django.urls import path
from jobs import add_points, refresh_stock

from operations.api import SubmitView


class Refresh(SubmitView):
    kind = refresh_stock


urlpatterns = [
    path("products/<sku>/refresh", Refresh.as_view()),
    path("points", SubmitView.as_view(kind=add_points)),
]
