"""Clients without a user share their idempotency keys, but not their stored responses."""

from types import SimpleNamespace

import pytest
from django.http import JsonResponse
from rest_framework.authentication import BaseAuthentication

from operations.api import idempotent
from operations.models import StoredResponse
from tests.operations.idempotent.site import code_of, is_replay, save, saved

pytestmark = pytest.mark.slow

KEY = "k" * 32
UNKNOWN = 409, "outcome_unknown"


class WithoutUser(BaseAuthentication):
    def authenticate(self, request):
        return None, request.META.get("auth")


def serve(site, **options):
    site.serve(attributes={"authentication_classes": [WithoutUser]}, **options)


def serve_plain_view(site, **options):
    site.route(idempotent(**options)(lambda _: JsonResponse({"id": save().pk})))


def send(site, *content, key=KEY, user=None, **meta):
    return site.send(*content, key=key, user=user, **meta)


def bearer(token):
    return {"HTTP_AUTHORIZATION": f"Bearer {token}"}


@pytest.mark.parametrize(
    "of",
    [
        pytest.param(bearer, marks=pytest.mark.quick),
        lambda name: bearer(f"{name}_sig=="),
        lambda name: {"HTTP_AUTHORIZATION": f"hmac-{name}"},
        lambda name: {"HTTP_AUTHORIZATION": f"OAuth {name}"},
        lambda name: {"HTTP_AUTHORIZATION": f'Token token="{name}"'},
        lambda name: {"HTTP_X_API_KEY": f"{name}é"},
        lambda name: {"HTTP_X_API_KEY": name, "HTTP_AUTHORIZATION": 'Hawk mac="a"'},
        lambda name: {"auth": name},
        lambda name: {"auth": SimpleNamespace(pk=name, application_id=None)},
        lambda name: {"auth": SimpleNamespace(application_id=name)},
    ],
)
def test_only_the_first_client_gets_the_stored_response(site, of):
    serve(site)
    assert send(site, **of("north")).status_code == 201
    assert code_of(send(site, **of("south"))) == code_of(send(site)) == UNKNOWN
    assert code_of(send(site, "[]", **of("south"))) == (422, "idempotency_key_reused")
    assert is_replay(send(site, **of("north")))
    assert saved() == 1
    assert "north" not in str(StoredResponse.objects.values().get())


@pytest.mark.parametrize("atomic", [True, False])
def test_only_the_stored_hash_keeps_a_plain_views_response_from_others(site, atomic):
    serve_plain_view(site, atomic=atomic)
    send(site, **bearer("north"))
    assert code_of(send(site, **bearer("south"))) == UNKNOWN
    StoredResponse.objects.update(credentials=None)
    assert is_replay(send(site, **bearer("south")))


@pytest.mark.parametrize(
    "header",
    [
        'Signature keyId="north",signature="{}"',
        "signature {}",
        'Hawk id="north", ts="1", nonce="{}"',
        "APIAuth north:{}",
        "AWS north:{}",
        "AWS4-HMAC-SHA256 Credential=north/eu, Signature={}",
        "HMAC north:{}",
        "SharedKey north:{}",
        'OAuth oauth_consumer_key="north", oauth_signature="{}"',
        'Digest username="north", nonce="1", response="{}"',
        "Negotiate {}",
        "Acme client=north;sig={}",
        "amx north:{}",
        "Nostr {}",
        "OSS north:{}",
        "hmac-sha256={}",
        "sha256={}",
        "signature={}",
        "t=1,v1={}",
    ],
)
def test_a_request_that_is_signed_anew_gets_its_response(site, header):
    serve(site)
    responses = [send(site, HTTP_AUTHORIZATION=header.format(each), auth=each) for each in "ab"]
    assert list(map(is_replay, responses)) == [False, True]


@pytest.mark.parametrize(
    ("options", "known_by"),
    [
        ({}, lambda _: {"user": ...}),
        ({}, lambda _: {"auth": SimpleNamespace(pk=1)}),
        ({}, lambda token: {"auth": SimpleNamespace(pk=token, application_id=1)}),
        ({"scope": lambda _: "north"}, lambda _: {}),
        ({"key": lambda _: "event-1"}, lambda _: {}),
    ],
)
def test_a_client_that_is_known_otherwise_may_refresh_its_token(site, options, known_by):
    serve(site, **options)
    responses = [send(site, **bearer(token), **known_by(token)) for token in "ab"]
    assert list(map(is_replay, responses)) == [False, True]


@pytest.mark.parametrize(("mode", "status"), [("navigate", 200), ("cors", 409)])
def test_only_an_ordinary_form_is_exempt(site, mode, status):
    serve_plain_view(site, field="once")
    form = f"once={KEY}", "application/x-www-form-urlencoded"
    browser = {"HTTP_SEC_FETCH_MODE": mode, "HTTP_SEC_FETCH_SITE": "same-origin"}
    responses = [send(site, *form, key=None, **browser, **bearer(token)) for token in "ab"]
    assert ([each.status_code for each in responses], saved()) == ([200, status], 1)


def test_a_new_secret_key_shares_no_response_and_repeats_nothing(site, settings):
    serve(site)
    send(site, **bearer("north"))
    settings.SECRET_KEY, settings.SECRET_KEY_FALLBACKS = "new", [settings.SECRET_KEY]
    assert is_replay(send(site, **bearer("north")))
    settings.SECRET_KEY_FALLBACKS = []
    assert [code_of(send(site, **bearer(name))) for name in ("north", "south")] == [UNKNOWN] * 2
