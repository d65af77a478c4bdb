"""Relative to ``/api/v1/``; no trailing slashes."""

from django.urls import path
from rest_framework.routers import SimpleRouter

from inventory.reviews import ReviewViewSet
from inventory.views import InventoryView, ProductDetail, ProductList, RestockView, SyncView

_router = SimpleRouter(trailing_slash=False, use_regex_path=False)
_router.register("reviews", ReviewViewSet, basename="review")

urlpatterns = [
    path("inventory", InventoryView.as_view()),
    path("inventory/sync", SyncView.as_view()),
    path("inventory/restock", RestockView.as_view()),
    path("products", ProductList.as_view()),
    # A sku may contain a slash, which a client sends as %2F.
    path("products/<path:sku>", ProductDetail.as_view()),
    *_router.urls,
]
