"""With ``atomic=False``, a view whose own ``@leased`` refuses has not begun."""

import pytest
from django.contrib.auth.models import Group
from django.db.models.signals import post_save
from django.http import HttpResponse
from django.utils.decorators import method_decorator
from django.views import View
from rest_framework.decorators import api_view, permission_classes
from rest_framework.generics import CreateAPIView

from locks import Lease, leased
from operations.api import idempotent
from tests.lab.idempotent_site import (
    GroupFields,
    code_of,
    elsewhere,
    save,
    saved,
)

pytestmark = pytest.mark.slow

SENT = {"body": '{"name": "row"}', "key": "k" * 32}
exclusive = leased("wallet", ttl=600)
at_most_once = idempotent(atomic=False)


def pay(_request):
    return save() and HttpResponse(status=201)


def in_drf(handler):
    return api_view(["POST"])(permission_classes([])(handler))


class Generic(CreateAPIView):
    permission_classes, serializer_class = [], GroupFields
    post = exclusive(CreateAPIView.post)


class Page(View):
    @method_decorator(exclusive)
    def post(self, request):
        return pay(request)


@pytest.fixture(autouse=True)
def _middleware(site, settings, locks):
    settings.MIDDLEWARE = ["operations.http.busy.BusyMiddleware"]


def send_while_held(site, name="wallet"):
    with Lease(name, ttl=600):
        return elsewhere(lambda: site.send(**SENT))


@pytest.mark.parametrize(
    "view",
    [
        lambda: at_most_once(exclusive(pay)),
        lambda: at_most_once(in_drf(exclusive(pay))),
        lambda: at_most_once(type("Create", (Generic,), {})).as_view(),
        lambda: at_most_once(type("Post", (Page,), {})).as_view(),
    ],
    ids=["plain", "function in DRF", "generic view", "method"],
)
def test_the_client_is_asked_to_resend_and_the_key_is_free(site, view):
    site.route(view())
    busy = send_while_held(site)
    assert (code_of(busy), busy["Retry-After"]) == ((409, "resource_busy"), "1")
    assert (site.statuses(**SENT), saved()) == ([201, 201], 1)


def test_a_leased_helper_uses_up_the_key_even_if_it_gets_the_request(site):
    site.route(at_most_once(lambda request: save() and exclusive(pay)(request)))
    assert send_while_held(site).status_code == 500
    assert (code_of(site.send(**SENT)), saved()) == ((409, "outcome_unknown"), 1)


def test_a_leased_receiver_uses_up_the_key_of_a_leased_generic_view(site):
    @leased("index", ttl=600)
    def receiver(**kwargs): ...

    site.route(at_most_once(type("Create", (Generic,), {})).as_view())
    post_save.connect(receiver, Group)
    try:
        assert send_while_held(site, "index").status_code == 500
    finally:
        post_save.disconnect(receiver, Group)
    assert (code_of(site.send(**SENT)), saved()) == ((409, "outcome_unknown"), 1)
