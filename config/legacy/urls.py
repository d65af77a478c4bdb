"""The route of ``RESTOCKING``, which calls the second application's task."""

from django.urls import path

from config.legacy.restocking import restock
from inventory import views


class RestockView(views.RestockView):
    kind = restock


urlpatterns = [path("inventory/restock", RestockView.as_view())]
