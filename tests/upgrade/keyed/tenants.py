"""Sends a request for each argument ``PATH:CLIENT:KEY``, and prints how each has ended.

``CLIENT`` is both the tenant and the API key. With ``SCHEMAS`` in the environment, the tenant is
the connection's schema, as with django-tenants. Otherwise middleware names it.
"""

# ruff: noqa: E402, T201

import os
import sys

import django

django.setup()

from django.conf import settings
from django.contrib.auth.models import AnonymousUser, User
from django.db import connection
from django.urls import include, path
from rest_framework.authentication import BaseAuthentication
from rest_framework.decorators import api_view, authentication_classes
from rest_framework.response import Response
from rest_framework.test import APIClient

from operations import operation
from operations.api import SubmitView, idempotent


class Tenant:
    def scope(self):
        return current

    capture = scope


class Service(AnonymousUser):
    is_authenticated = True


class AsService(BaseAuthentication):
    def authenticate(self, _request):
        return Service(), None


@operation("keyed.bill")
def bill(): ...


def view(*authenticators, **options):
    respond = authentication_classes(authenticators)(lambda _request: Response({}, 201))
    return idempotent(**{"atomic": True} | options)(api_view(["POST"])(respond))


settings.ROOT_URLCONF = __name__
if "SCHEMAS" not in os.environ:
    settings.SEKALI_MIDDLEWARE = [f"{__name__}.Tenant"]
urlpatterns = [
    path("pay", view(scope=lambda _request: "partner")),
    path("bill", SubmitView.as_view(kind=bill, get_scope=lambda _request: "partner")),
    path("plain", SubmitView.as_view(kind=bill)),
    path("key", view()),
    path("service", view(AsService)),
    path("", include("operations.api.status_urls")),
]

buyer = User.objects.get_or_create(username="buyer")[0]
for url, name, key in (argument.split(":") for argument in sys.argv[1:]):
    has_user = url not in ("/key", "/service")
    current = name if has_user else "north"
    if "SCHEMAS" in os.environ:
        connection.schema_name = current
    client = APIClient(headers={"X-Api-Key": name})
    if has_user:
        client.force_authenticate(buyer)
    response = client.post(url, {}, "json", headers={"Idempotency-Key": (url + key).ljust(32, "-")})
    if response.status_code == 202:
        assert client.get(response["Location"]).status_code == 200
    print("repeat" if "Idempotent-Replayed" in response else response.status_code)
