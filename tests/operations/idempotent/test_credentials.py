"""Clients without a user share their idempotency keys, but not their stored responses."""

from types import SimpleNamespace

import pytest
from django.contrib.auth.models import AnonymousUser, User
from django.http import JsonResponse
from django.utils.functional import SimpleLazyObject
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


def stand_in(**constants):
    return type("Service", (AnonymousUser,), {"is_authenticated": True, **constants})()


def named(**attributes):
    user = stand_in()
    vars(user).update(attributes)
    return user


def api_key(name):
    return {"HTTP_X_API_KEY": name}


@pytest.mark.parametrize("gateway", [{}, bearer("the gateway's")], ids=["direct", "gateway"])
@pytest.mark.parametrize(
    "user",
    [
        pytest.param(stand_in(), marks=pytest.mark.quick),
        SimpleLazyObject(stand_in),
        stand_in(username="api"),
        stand_in(id=-1),
        stand_in(pk=0),
        SimpleNamespace(is_authenticated=True),
        User(),
        "partner",
        True,
    ],
)
def test_clients_behind_a_stand_in_user_share_no_response(site, user, gateway):
    site.serve()
    north, south = ({"user": user, **gateway, **api_key(name)} for name in ("north", "south"))
    assert send(site, **north).status_code == 201
    assert code_of(send(site, **south)) == code_of(send(site, user=user, **gateway)) == UNKNOWN
    assert (is_replay(send(site, **north)), saved()) == (True, 1)
    assert "north" not in str(StoredResponse.objects.values().get())


def test_a_stand_ins_row_of_the_previous_release_is_replayed(site, settings):
    settings.SECRET_KEY = "secret"
    site.serve()
    send(site, user=stand_in(), **api_key("north"))
    assert StoredResponse.objects.get().caller == "credentials 5d7cc0842b8d311d"  # as in 0.16.0
    StoredResponse.objects.update(credentials=None)
    assert is_replay(send(site, user=stand_in(), **api_key("north")))
    assert is_replay(send(site, user=stand_in(), **api_key("south")))


def test_a_stand_ins_token_is_stored_only_where_the_previous_release_compares_it(site):
    site.serve()
    send(site, user=stand_in(), **bearer("north"))
    assert StoredResponse.objects.get().credentials is None
    assert code_of(send(site, user=stand_in(), **bearer("south"))) == UNKNOWN


@pytest.mark.parametrize(
    ("user", "options", "renewed"),
    [
        (..., {}, api_key),
        (User(username="ann"), {}, api_key),
        (named(username="credentials officer"), {}, api_key),
        (named(id=7), {}, api_key),
        (named(pk=7), {}, api_key),
        (stand_in(username="billing"), {}, lambda token: bearer(token) | api_key("north")),
        (stand_in(), {"scope": lambda _: "north"}, api_key),
        (stand_in(), {"key": lambda _: "event-1"}, api_key),
    ],
)
def test_a_known_user_may_renew_its_credentials(site, user, options, renewed):
    site.serve(**options)
    assert [is_replay(send(site, user=user, **renewed(each))) for each in "ab"] == [False, True]
