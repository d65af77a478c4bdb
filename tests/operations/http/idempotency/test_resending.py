"""The fixture that gives a project's own tests keys."""

import uuid

import pytest
from django.db import transaction
from rest_framework import exceptions
from rest_framework.response import Response
from rest_framework.test import APIRequestFactory

from operations.api import idempotent
from operations.testing import resend_requests
from tests.lab.idempotent_site import Groups, is_replay, saved

pytestmark = pytest.mark.slow


@pytest.mark.quick
def test_each_success_is_sent_again_and_the_test_sees_the_first(site, either_mode):
    site.register(idempotent(atomic=True)(type("View", (Groups,), {})))
    with resend_requests() as resent:
        first, refused = (site.send('{"name": "row"}', path="/groups", key=None) for _ in range(2))
        site.send(path="/groups", method="GET", key=None)
    assert (first.status_code, is_replay(first), refused.status_code) == (201, False, 400)
    assert (resent, saved()) == (["POST /groups"], 1)


def test_it_works_with_a_request_factory_in_a_test_case(db):
    view = idempotent(atomic=True)(type("View", (Groups,), {"permission_classes": []}))
    with resend_requests() as resent:
        request = APIRequestFactory().post("/groups", {"name": "row"})
        assert view.as_view({"post": "create"})(request).data["name"] == "row"
    assert (resent, saved()) == (["POST /groups"], 1)


def test_it_shows_a_view_that_cannot_run_in_a_transaction(site):
    site.serve(transaction.atomic(durable=True)(lambda _: Response()))
    assert site.send(key=None).status_code == 200
    with resend_requests():
        assert site.send(key=None).status_code == 500


@pytest.mark.quick
def test_it_fails_if_a_repeat_runs_the_view_again(site):
    site.serve(scope=lambda _: uuid.uuid4())
    with resend_requests():
        assert "was not recognized" in str(site.send(key=None).exc_info[1])


def test_it_warns_of_a_refused_repeat_and_of_cookies(site, either_mode):
    def allow_once(*_):
        if saved():
            raise exceptions.PermissionDenied

    site.serve(attributes={"check_permissions": allow_once})
    with resend_requests(), pytest.warns(RuntimeWarning, match="its repeat gets 403"):
        assert site.send(key=None).status_code == 201
    assert saved() == 1

    login = Response()
    login.set_cookie("session")
    site.serve(lambda _: login)
    with resend_requests(), pytest.warns(RuntimeWarning, match="sets cookies"):
        site.send(key=None)


def test_it_warns_of_a_change_to_the_session(site, settings):
    settings.MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware"]
    site.serve(lambda request: Response(request.session.setdefault("cart", 7)))
    with resend_requests(), pytest.warns(RuntimeWarning, match="changes the session"):
        site.send(key=None)
