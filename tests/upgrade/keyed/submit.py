"""Submits a form for each argument ``PATH:NAME``, and prints what its browser gets."""

# ruff: noqa: E402, T201

import sys
from datetime import timedelta

import django

django.setup()

from django.conf import settings
from django.contrib.auth.models import Group
from django.http import HttpResponse
from django.shortcuts import redirect
from django.template import engines
from django.template.response import TemplateResponse
from django.test import Client
from django.urls import path

from operations.api import idempotent

try:
    from operations.http.idempotency import forms
except ImportError:  # an earlier release
    from operations.api.keyed import forms

forms.REPLAY_FOR = timedelta(hours=1)  # the next process needs some seconds to start


def order(request):
    Group.objects.create(name=f"{request.path} {request.POST['name']}")  # a second run would fail
    return HttpResponse("Thanks") if request.path == "/script" else redirect("/thanks")


@idempotent(atomic=True)
def order_with_page(request):
    order(request)
    return TemplateResponse(request, engines["django"].from_string("{{ text }}"), {"text": "a"})


def around_page(request):
    """Read the context, whose names 0.12.0 doesn't store."""
    response = order_with_page(request)
    response.context_data["text"] += "-page"
    return response


settings.TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates"}]
settings.ROOT_URLCONF = __name__
urlpatterns = [
    path("page", around_page),
    path("token", idempotent(atomic=True)(order)),
    *(
        path(name, idempotent(atomic=True, field="once")(order))
        for name in ("field", "app", "script")
    ),
]

client = Client()
client.cookies["csrftoken"] = "b" * 32
for url, name in (argument.split(":") for argument in sys.argv[1:]):
    fields = {
        "csrfmiddlewaretoken": "a" * 32 + "b" * 32,
        "name": name,
        "once": (url + name).rjust(32, "0"),
    }
    headers = {"HX-Request": "true"} if url == "/script" else {"Sec-Fetch-Mode": "navigate"}
    if url == "/app":
        headers["X-Requested-With"] = "com.example.app"
    response = client.post(url, fields, headers=headers)
    is_received = b"has been received" in response.content
    shown = response.text if url == "/page" else response.get("Location", response.status_code)
    print("received" if is_received else shown)
