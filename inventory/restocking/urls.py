"""Relative to ``/api/v1/``; no trailing slashes."""

from django.urls import path

from inventory.restocking.views import RestockView

urlpatterns = [path("inventory/restock", RestockView.as_view())]
