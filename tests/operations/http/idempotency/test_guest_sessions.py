"""A guest's prompt resend to an API gets the session that her lost request has started."""

import pytest
from django.contrib.auth import SESSION_KEY, login
from django.contrib.sessions.backends.db import SessionStore
from django.http import JsonResponse
from django.test import Client
from rest_framework.response import Response

from operations.api import idempotent
from tests.lab.idempotent_site import is_replay, save, saved
from tests.operations.http.idempotency.browser import MIDDLEWARE, SESSION_ENGINES, use_sessions
from tests.operations.http.idempotency.clicks import KEY, let_pass

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _sessions(site, settings):
    settings.MIDDLEWARE = MIDDLEWARE
    use_sessions(settings, "db")


def add_to_cart(request):
    request.session["cart"] = save().pk
    return Response(status=201)


def post(client=None):
    """Return the client, and the response to its request."""
    client = client or Client()
    return client, client.post("/act", {}, "application/json", headers={"Idempotency-Key": KEY})


def resent_session(client=None):
    client, response = post(client)
    assert (is_replay(response), saved()) == (True, 1)
    return dict(client.session)


@pytest.mark.parametrize("engine", SESSION_ENGINES)
@pytest.mark.parametrize("atomic", [True, False])
def test_only_a_prompt_resend_gets_the_cart(site, settings, engine, atomic):
    use_sessions(settings, engine)
    site.serve(add_to_cart, atomic=atomic)
    first, _ = post()
    assert resent_session() == {"cart": first.session["cart"]}
    let_pass(11)
    assert resent_session() == {}


def test_an_empty_session_whose_key_names_the_cart_replaces_an_expired_one(site):
    @idempotent(atomic=True)
    def view(request):
        request.session.create()
        return JsonResponse({"cart": save() and request.session.session_key})

    site.route(view)
    clients = Client(), Client()
    for each in clients:
        each.cookies["sessionid"] = "expired-long-ago"
    first, repeat = (post(each)[1] for each in clients)
    assert (is_replay(repeat), repeat.cookies["sessionid"].value) == (True, first.json()["cart"])


def test_a_duplicate_keeps_its_own_session(site):
    site.serve(add_to_cart)
    post()
    other = Client()
    session = other.session
    session["theme"] = "dark"
    session.save()
    assert resent_session(other) == {"theme": "dark"}


def test_no_duplicate_gets_a_session_that_the_view_has_logged_in(site):
    site.user.backend = "django.contrib.auth.backends.ModelBackend"
    site.serve(lambda request: login(request._request, site.user) or add_to_cart(request))
    assert SESSION_KEY in post()[0].session
    assert resent_session() == {}


def test_no_duplicate_gets_a_session_that_was_logged_in_since(site):
    site.serve(add_to_cart)
    session = SessionStore(post()[1].cookies["sessionid"].value)
    session[SESSION_KEY] = str(site.user.pk)
    session.save()
    assert resent_session() == {}


def test_an_events_id_leads_to_no_session(site):
    site.serve(add_to_cart, key=lambda _: 7)
    assert "cart" in post()[0].session
    assert resent_session() == {}
