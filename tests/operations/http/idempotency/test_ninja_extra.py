"""Controllers of Django Ninja Extra. Their annotations are postponed, as in many projects."""

from __future__ import annotations

import pytest
from django.contrib.auth.models import User
from django.urls import clear_url_caches, path
from django.views import View
from ninja import Schema
from ninja.security import HttpBearer
from ninja_extra import NinjaExtraAPI, api_controller, permissions, route

from operations.api import idempotent
from operations.testing import resend_requests
from tests.lab.idempotent_site import code_of, is_replay, save, saved

pytestmark = pytest.mark.slow


class Given(Schema):
    label: str = "row"


class Shown(Schema):
    id: int


class AsUser(HttpBearer):
    def authenticate(self, _request, token):
        return User.objects.filter(username=token).first()


class IsActive(permissions.BasePermission):
    def has_permission(self, request, **_):
        return request.auth.is_active


@pytest.fixture(autouse=True)
def _controller(site, settings):
    settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "ninja_extra"]

    @api_controller(auth=AsUser(), permissions=[IsActive])
    class Rows:
        @route.post("/act", response=Shown)
        @idempotent(atomic=True)
        def add(self, given: Given):
            return save(given.label)

        @route.post("/own/{int:number}")
        @idempotent(atomic=True, required=True)
        def with_request(self, request, number: int):
            return [save().pk, request.auth.username, number]

    api = NinjaExtraAPI()
    api.register_controllers(Rows)
    site.urlpatterns = [path("", api.urls)]
    clear_url_caches()


def send(site, body="{}", caller="buyer", **options):
    return site.send(body, HTTP_AUTHORIZATION=f"Bearer {caller}", **options)


def test_a_method_runs_once_for_each_user_and_key(site, either_mode):
    User.objects.create(username="other")
    first, repeat, other = send(site), send(site), send(site, caller="other")
    assert (first.json(), is_replay(repeat), is_replay(other)) == (repeat.json(), True, False)
    assert code_of(send(site, '{"label": "changed"}')) == (422, "idempotency_key_reused")
    assert ([send(site, key=None).status_code for _ in range(2)], saved()) == ([200, 200], 4)


def test_a_duplicate_must_pass_authentication_and_permissions(site):
    send(site)
    User.objects.update(is_active=False)
    assert [send(site, caller=name).status_code for name in ("nobody", "buyer")] == [401, 403]


def test_a_method_may_take_the_request_and_parts_of_the_path(site):
    first, repeat = (send(site, path="/own/7") for _ in range(2))
    assert (first.json()[1:], repeat.json(), saved()) == (["buyer", 7], first.json(), 1)
    assert code_of(send(site, path="/own/7", key=None)) == (400, "idempotency_key_missing")


def test_the_fixture_resends_its_requests(site):
    with resend_requests(review=True) as resent:
        send(site, key=None)
    assert (resent, saved()) == (["POST /act"], 1)


def test_each_wrong_place_names_the_right_one(site):
    class Rows:
        @route.post("/act")
        def add(self): ...

    for wrong in (Rows.add, Rows, api_controller(Rows)):
        with pytest.raises(TypeError, match=r"below @route\.post"):
            idempotent(atomic=True)(wrong)

    class Plain(View):
        @idempotent(atomic=True)
        def post(self, _request): ...

    site.route(Plain.as_view())
    assert "above its class" in str(site.send().exc_info[1])
