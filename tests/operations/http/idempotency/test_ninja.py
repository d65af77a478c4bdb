"""Endpoints of Django Ninja. Their annotations are postponed, as in many projects."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from django.contrib.auth.models import Group, User
from django.db import IntegrityError, transaction
from django.http import HttpRequest
from django.urls import clear_url_caches, path
from ninja import NinjaAPI, Router, Schema
from ninja.errors import HttpError
from ninja.security import HttpBearer
from ninja.testing import TestClient

from operations.api import idempotent
from operations.models import StoredResponse
from operations.testing import resend_requests
from tests.lab.idempotent_site import code_of, is_replay, save, saved

pytestmark = pytest.mark.slow

LONG = "k" * 32


class Given(Schema):
    outcome: str = "row"


class Shown(Schema):
    id: int


class AsUser(HttpBearer):
    def authenticate(self, _request, token):
        return User.objects.filter(username=token, is_active=True).first()


class AsText(HttpBearer):
    def authenticate(self, _request, token):
        return token


def create(request, given: Given):
    row = save()
    if given.outcome == "refused":
        raise HttpError(402, "No money.")
    if given.outcome == "wrong key":
        Group.permissions.through.objects.create(group_id=0, permission_id=0)
    return {"id": "no number"} if given.outcome == "broken" else row


@pytest.fixture
def serve(site):
    def serve(auth=None, around=lambda function: function):
        api, router = NinjaAPI(auth=auth or AsUser()), Router()
        router.post("/act", response=Shown)(around(idempotent(atomic=True)(create)))
        api.add_router("", router)
        api.add_exception_handler(
            IntegrityError, lambda request, _: api.create_response(request, {}, status=409)
        )
        site.urlpatterns = [path("", api.urls)]
        clear_url_caches()
        return api

    return serve


def send(site, outcome="row", caller="buyer", key="1"):
    body = f'{{"outcome": "{outcome}"}}'
    return site.send(body, key=key, HTTP_AUTHORIZATION=f"Bearer {caller}")


@pytest.mark.quick
@pytest.mark.parametrize("around", [lambda function: function, transaction.atomic])
def test_it_runs_once_for_each_caller_and_key(site, serve, either_mode, around):
    serve(around=around)
    User.objects.create(username="other")
    first, repeat, other = send(site), send(site), send(site, caller="other")
    assert (first.json(), is_replay(repeat), is_replay(other)) == (repeat.json(), True, False)
    assert code_of(send(site, "changed")) == (422, "idempotency_key_reused")
    User.objects.update(is_active=False)
    assert (send(site).status_code, saved()) == (401, 2)


@pytest.mark.parametrize(
    ("outcome", "status", "rows"), [("refused", 402, 1), ("broken", 500, 0), ("wrong key", 409, 0)]
)
def test_a_failure_uses_the_key_only_if_its_writes_commit(site, serve, outcome, status, rows):
    serve()
    assert (send(site, outcome).status_code, saved()) == (status, rows)
    assert StoredResponse.objects.count() == rows


def test_a_token_that_is_no_model_is_not_stored_and_shares_no_response(site, serve):
    serve(AsText())
    assert [is_replay(send(site, caller="of-ann", key=LONG)) for _ in range(2)] == [False, True]
    assert send(site, caller="of-bob", key=LONG).status_code == 409
    assert "of-ann" not in str(StoredResponse.objects.values().get())


class ClientWithMocks(TestClient):
    """Its requests are like those of Ninja 1.4's client."""

    def _call(self, view, request, arguments):
        names = ("method", "path", "META", "headers", "GET", "POST", "FILES", "COOKIES", "user")
        given = {name: getattr(request, name) for name in names}
        mock = Mock(spec=HttpRequest, body=request.body.decode(), **given)
        return super()._call(view, mock, arguments)


@pytest.mark.parametrize("kind", [TestClient, ClientWithMocks])
def test_ninjas_test_client_sends_keys_and_works_with_the_fixture(serve, kind):
    client = kind(serve(), headers={"Authorization": "Bearer buyer"})
    sent = [client.post("/act", json={}, headers={"Idempotency-Key": "1"}) for _ in range(2)]
    assert (sent[0].json(), saved()) == (sent[1].json(), 1)
    with resend_requests() as resent:
        assert client.post("/act", json={}).status_code == 200
    assert (resent, saved()) == (["POST /act"], 2)


def test_above_ninjas_decorator_it_is_refused():
    with pytest.raises(TypeError, match=r"below @api\.post"):
        idempotent(atomic=True)(Router().post("/act")(lambda request: request.path))
