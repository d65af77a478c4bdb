"""Clients may share their idempotency keys, but not their stored responses."""

from types import SimpleNamespace

import pytest
from django.apps.registry import Apps
from django.contrib.auth.models import AnonymousUser, Group, User
from django.db import models
from django.http import JsonResponse
from django.utils.functional import SimpleLazyObject
from rest_framework.authentication import BaseAuthentication

from operations.api import idempotent
from operations.models import ApiToken, StoredResponse
from tests.lab.idempotent_site import code_of, is_replay, save, saved

pytestmark = pytest.mark.slow

KEY = "k" * 32
UNKNOWN = 409, "outcome_unknown"


class OnlyToken(models.Model):
    """A token such as DRF's. The model has a registry of its own, and no table."""

    user = models.OneToOneField(User, models.DO_NOTHING, related_name="+")

    class Meta:
        apps, app_label = Apps(), "tokens"

    def __str__(self):
        return str(self.pk)


class AsGiven(BaseAuthentication):
    def authenticate(self, request):
        return request.META.get("client"), request.META.get("auth")


def serve(site, **options):
    site.serve(attributes={"authentication_classes": [AsGiven]}, **options)


def serve_plain_view(site, **options):
    site.route(idempotent(**{"atomic": True} | options)(lambda _: JsonResponse({"id": save().pk})))


def send(site, *content, key=KEY, user=None, **meta):
    return site.send(*content, key=key, user=user, **meta)


def bearer(token):
    return {"HTTP_AUTHORIZATION": f"Bearer {token}"}


@pytest.mark.parametrize(
    "of",
    [
        pytest.param(bearer, marks=pytest.mark.quick),
        lambda name: {"HTTP_AUTHORIZATION": f'Signature keyId="{name}",signature="a"'},
        lambda name: {"HTTP_X_AUTH_TOKEN": name},
        lambda name: {"HTTP_API_KEY": name},
        lambda name: {"HTTP_X_HUB_SIGNATURE_256": name},
        lambda name: {"HTTP_X_CLIENT_ID": name},
        lambda name: {"HTTP_X_FORWARDED_CLIENT_CERT": name},
        lambda name: {"REMOTE_USER": name},
        lambda name: {"HTTP_COOKIE": f"sessionid={name}"},
        lambda name: {"HTTP_COOKIE": f"access_token={name}"},
        lambda name: {"client": SimpleNamespace(company=name)},
        lambda name: {"client": {"sub": name}},
        lambda name: {"auth": Group(pk=name)},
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
    StoredResponse.objects.update(client="")
    assert is_replay(send(site, **bearer("south")))


@pytest.mark.parametrize(("scope", "status"), [(None, 409), (lambda _: "north", 201)])
def test_a_request_that_is_signed_anew_needs_a_scope(site, scope, status):
    serve(site, scope=scope)
    sent = [send(site, HTTP_AUTHORIZATION=f"HMAC north:{each}").status_code for each in "ab"]
    assert (sent, saved()) == ([201, status], 1)


def test_a_scope_that_names_nobody_does_not_end_the_comparison(site):
    serve(site, scope=lambda _: None)
    assert [send(site, **bearer(name)).status_code for name in ("north", "south")] == [201, 409]


def test_only_the_credentials_of_the_first_request_are_compared(site):
    def others(value):
        names = "X_CSRFTOKEN", "X_RECAPTCHA_TOKEN", "USER_AGENT", "X_REQUEST_ID", "SEC_FETCH_USER"
        return {f"HTTP_{name}": value for name in names}

    serve(site)
    send(site, **bearer("north"), **others("a"), HTTP_COOKIE="csrftoken=a")
    cookies = "csrftoken=b; sessionid=started"
    assert is_replay(send(site, **bearer("north"), **others("b"), HTTP_COOKIE=cookies))


@pytest.mark.parametrize(
    ("auth", "is_other"),
    [
        pytest.param(lambda _, pk: Group(pk=pk), True, marks=pytest.mark.quick),
        (lambda user, pk: ApiToken(pk=pk, user_id=user.pk + 1), True),
        (lambda _, pk: SimpleNamespace(application_id=pk), True),
        (lambda _, pk: None if pk == 1 else Group(pk=pk), True),
        (lambda user, pk: ApiToken(pk=pk, user=user), True),
        (lambda user, pk: OnlyToken(pk=pk, user=user), False),
        (lambda _, pk: SimpleNamespace(pk=pk, application_id=1), False),
        (lambda _, pk: f"token {pk}", False),
    ],
)
def test_a_users_client_is_what_her_token_names_besides_her(site, auth, is_other):
    serve(site)
    sent = [send(site, key="1", client=site.user, auth=auth(site.user, pk)) for pk in (1, 2, 1)]
    assert [each.status_code for each in sent] == [201, 409 if is_other else 201, 201]
    assert saved() == 1


def test_a_users_tokens_share_a_long_key_and_one_that_was_stored_without_a_token(site):
    def replays(key):
        token = ApiToken(pk=2, user=site.user)
        return is_replay(send(site, key=key, client=site.user, auth=token))

    serve(site)
    for key in KEY, "1":
        send(site, key=key, client=site.user, auth=ApiToken(pk=1, user=site.user))
    assert (replays(KEY), replays("1")) == (True, False)
    StoredResponse.objects.update(token_hash=None)
    assert (replays("1"), saved()) == (True, 2)


def test_only_a_user_of_the_project_owns_a_stored_response(site):
    serve(site)
    pk = site.user.pk
    send(site, key="1", client=SimpleNamespace(pk=pk))
    assert StoredResponse.objects.get().owner == ""
    send(site, key="2", client=SimpleNamespace(pk=pk), auth={"user_id": pk})
    assert StoredResponse.objects.get(key="2").owner == str(pk)


@pytest.mark.parametrize(
    ("options", "known_by"),
    [
        ({}, lambda _: {"user": ...}),
        ({}, lambda _: {"auth": Group(pk=1)}),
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


def test_a_row_without_a_client_is_compared_by_its_other_columns(site, settings):
    def statuses(*sent):
        return [send(site, user=stand_in(), **each).status_code for each in sent]

    settings.SECRET_KEY = "secret"
    site.serve()
    send(site, user=stand_in(), **api_key("north"))
    assert StoredResponse.objects.get().caller == "credentials 5d7cc0842b8d311d"  # as in 0.16.0
    StoredResponse.objects.update(client=None, credentials="d75ef63381cd67df")
    assert statuses(api_key("north"), api_key("south")) == [201, 409]
    StoredResponse.objects.update(credentials=None)
    assert statuses(api_key("south"), bearer("south")) == [201, 409]


@pytest.mark.parametrize(
    ("user", "options", "renewed"),
    [
        (..., {}, api_key),
        (Group(pk=7), {}, api_key),
        (named(pk=7), {}, lambda token: bearer(f"eyJhbGciOiJIUzI1NiJ9.{token}.signature")),
        (stand_in(), {"scope": lambda _: "north"}, api_key),
        (stand_in(), {"key": lambda _: "event-1"}, api_key),
    ],
)
def test_a_known_user_may_renew_its_credentials(site, user, options, renewed):
    site.serve(**options)
    assert [is_replay(send(site, user=user, **renewed(each))) for each in "ab"] == [False, True]
