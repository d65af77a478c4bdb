"""A project's URLs with one ``SubmitView``, and a user who sends requests to it."""

import pytest
from django.contrib.auth.models import User
from django.urls import clear_url_caches, include, path
from rest_framework.test import APIClient

from operations.api import SubmitView
from operations.api.checks import check_views


class SubmitViewSite:
    """It also serves as ``ROOT_URLCONF``."""

    def __init__(self):
        self.user = User.objects.create(username="buyer")
        self.auth = None
        self.urlpatterns = []

    def serve(self, kind, view=SubmitView, **attributes):
        self.urlpatterns = [
            path("stock/<sku>", view.as_view(kind=kind, **attributes)),
            path("api/", include("operations.api.urls")),
        ]
        clear_url_caches()

    def check(self):
        return check_views()

    def post(self, body=None, *, key="first", sku="pen", **environ):
        headers = {"Idempotency-Key": key} if key else {}
        return self._client().post(f"/stock/{sku}", body or {}, "json", headers=headers, **environ)

    def get(self, location, **environ):
        return self._client().get(location, **environ)

    def cancel(self, location):
        return self._client().post(f"{location}/cancel", {}, "json")

    def _client(self):
        client = APIClient()
        if self.user is not None:
            client.force_authenticate(self.user, self.auth)
        return client


@pytest.fixture
def site(database, cache_server, settings):
    """Serves a job through a ``SubmitView``."""
    settings.ROOT_URLCONF = SubmitViewSite()
    return settings.ROOT_URLCONF
