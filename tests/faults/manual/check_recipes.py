"""Runs each recipe's story, with the provider behind a mock of httpx's transport."""

import json
from unittest import mock
from urllib.parse import parse_qsl

import httpx
import pytest
from crm.models import Token
from django.conf import settings
from django.utils import timezone
from drills import stories
from drills.outside import PAGES, world

from operations.testing import drain, stored_calls


def answer(_, request):
    path, body = request.url.path, request.read().decode()
    if path == "/catalog":
        status, data = 200, PAGES[request.url.params.get("cursor", "")]
    elif path == "/contacts":
        is_valid = request.headers["Authorization"] == f"Bearer access-{world.rotations}"
        status, data = (200, [{"email": "lead@crm.test"}]) if is_valid else (401, {})
    elif path == "/token":
        status, data = world.rotate(dict(parse_qsl(body))["refresh_token"])
    elif request.method == "GET" or path.startswith("/hook/"):
        status, data = 200, world.data.get(path, {})
    else:
        status, data = world.act(path, request.headers["Idempotency-Key"], json.loads(body))
    return httpx.Response(status, json=data)


def tell(recipe):
    world.reset()
    with stored_calls(), mock.patch.object(httpx.HTTPTransport, "handle_request", answer):
        start, _ = getattr(stories, recipe)()
        if recipe == "crm":
            Token.objects.update(expires=timezone.now())
        start()
        drain(skip_waits=True)


@pytest.mark.parametrize("recipe", sorted({*settings.RECIPES} - {"crm"}))
def test_recipe(db, recipe):
    tell(recipe)


@pytest.mark.django_db(transaction=True, databases=["default", "tokens"])
def test_token():
    tell("crm")
