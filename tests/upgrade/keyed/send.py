"""Sends a request for each argument ``PATH:KEY:BODY``, and prints how each has ended.

With ``TOKEN`` in the environment, the client has that bearer token instead of a user.
"""

# ruff: noqa: E402, T201

import os
import sys

import django

django.setup()

from django.conf import settings
from django.contrib.auth.models import User
from django.urls import path
from rest_framework.decorators import api_view
from rest_framework.response import Response
from rest_framework.test import APIClient

from operations.api import idempotent


def view(status, **options):
    return idempotent(**{"atomic": True} | options)(
        api_view(["POST"])(lambda _request: Response({}, status))
    )


settings.ROOT_URLCONF = __name__
urlpatterns = [
    path("pay", view(201, scope=lambda _request: "north")),
    path("event", view(201, key=lambda request: request.data["id"])),
    path("export", view(201)),
    path("fail", view(503, atomic=False)),
]

client = APIClient()
if token := os.environ.get("TOKEN"):
    client.credentials(HTTP_AUTHORIZATION=f"Bearer {token}")
else:
    client.force_authenticate(User.objects.get_or_create(username="buyer")[0])
for url, key, body in (argument.split(":", 2) for argument in sys.argv[1:]):
    response = client.generic(
        "POST", url, body, "application/json", headers={"Idempotency-Key": key}
    )
    print("repeat" if "Idempotent-Replayed" in response else response.status_code)
