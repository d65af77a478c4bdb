"""``process_template_response()`` runs once, before a response is rendered and stored."""

import pytest
from asgiref.sync import async_to_sync
from django.test import AsyncClient
from django.utils.deprecation import MiddlewareMixin
from rest_framework.renderers import JSONRenderer
from rest_framework.response import Response

from locks import LeaseHeld
from operations.http import template_middleware
from operations.models import StoredResponse
from tests.lab.idempotent_site import JSON, is_replay, save, saved

pytestmark = pytest.mark.slow


class Hiding(MiddlewareMixin):
    def process_template_response(self, _request, response):
        save("hook")
        response.data.pop("cost")
        return response


class Wrapping(MiddlewareMixin):
    async def process_template_response(self, _request, response):
        response.data = {"cost": 0, "data": response.data}
        return response


class Refusing(MiddlewareMixin):
    def process_template_response(self, _request, response):
        response.status_code = 403
        return response


def use(settings, *classes):
    own = [f"{__name__}.{cls.__name__}" for cls in classes]
    settings.MIDDLEWARE = ["operations.http.busy.BusyMiddleware", *own]


def priced(status=201):
    return lambda _: save() and Response({"id": 1, "cost": 3}, status)


@pytest.mark.quick
@pytest.mark.parametrize("status", [201, 400])
@pytest.mark.parametrize("server", ["wsgi", "asgi"])
def test_a_key_changes_no_response(site, settings, either_mode, server, status):
    def send(key):
        if server == "wsgi":
            return site.send(key=key)
        headers = {"Idempotency-Key": key} if key else {}
        return async_to_sync(AsyncClient().post)("/act", "{}", JSON, headers=headers)

    use(settings, Wrapping, Hiding)
    site.serve(priced(status))
    plain, first, repeat = (send(key) for key in (None, "k" * 32, "k" * 32))
    assert plain.json() == first.json() == repeat.json() == {"cost": 0, "data": {"id": 1}}
    assert (is_replay(repeat), saved(), saved("hook")) == (True, 2, 2)


def test_without_the_guard_a_key_reveals_the_field(site, settings, monkeypatch):
    monkeypatch.setattr(template_middleware, "render", lambda _, response: response.render())
    use(settings, Hiding)
    site.serve(priced())
    assert site.send().json() == {"id": 1, "cost": 3}


def test_the_status_that_middleware_sets_decides(site, settings):
    use(settings, Refusing)
    site.serve(lambda _: Response({}))
    assert (site.send().status_code, StoredResponse.objects.count()) == (403, 0)


def test_an_error_in_the_renderer_still_counts_as_rolled_back(site, settings):
    class Busy(JSONRenderer):
        def render(self, *_):
            raise LeaseHeld("stock")

    use(settings, Hiding)
    site.serve(priced(), attributes={"renderer_classes": [Busy]})
    response = site.send()
    assert (response.status_code, "Retry-After" in response, saved()) == (409, True, 0)
