"""Which parameters of a route are stored with a request."""

from types import ModuleType

import pytest
from django.conf.urls.i18n import i18n_patterns
from django.test import RequestFactory
from django.urls import include, path, re_path, resolve
from django.utils import translation

from operations.http.idempotency.shown_path import shown_path

UUID = "0190a1b2-c3d4-7e5f-8a6b-7c8d9e0f1a2b"


def view(_request): ...


def resolved(patterns, address, **environment):
    request = RequestFactory().post(address, **environment)
    request.urlconf = ModuleType("urls")
    request.urlconf.urlpatterns = [path("other/", include([path("x", view)])), *patterns]
    request.resolver_match = resolve(request.path_info, request.urlconf)
    return request


@pytest.mark.parametrize(
    ("route", "sent", "stored"),
    [
        ("invite/<code>", "/invite/Zk3v", "/invite/[hidden]"),
        ("users/<name>", "/users/ann", "/users/[hidden]"),
        ("share/<uuid:link>", f"/share/{UUID}", "/share/[hidden]"),
        ("files/<path:rest>", "/files/a/b", "/files/[hidden]"),
        ("reset/<int:token>", "/reset/007", "/reset/[hidden]"),
        ("confirm/<int:sms_code>", "/confirm/123456", "/confirm/[hidden]"),
        ("confirm/<int:otp>", "/confirm/123456", "/confirm/[hidden]"),
        ("keys/<api_key_id>", "/keys/abc", "/keys/[hidden]"),
        ("tokens/<token_id>", "/tokens/abc", "/tokens/[hidden]"),
        ("a/<token>/a", "/a/a/a", "/a/[hidden]/a"),
        ("<token>/<int:order>", "/7/7", "/[hidden]/7"),
        ("orders/<uuid:pk>", f"/orders/{UUID}", f"/orders/{UUID}"),
        ("<slug>/<order_id>/<lineId>/<year>", "/north/A-1/b/2026", "/north/A-1/b/2026"),
    ],
)
def test_only_integers_and_ids_are_stored(route, sent, stored):
    assert shown_path(resolved([path(route, view)], sent)) == stored


def test_including_routes_unnamed_groups_and_prefixes_follow_the_same_rule():
    inner = [re_path(r"^(\w+)/(\d+)/(?P<pk>\w+)(/more)?$", view)]
    patterns = i18n_patterns(path("portal/<token>/", include([path("in/", include(inner))])))
    with translation.override("en"):
        request = resolved(patterns, "/en/portal/Zk3v/in/Qp8L/17/b", SCRIPT_NAME="/shop")
        assert shown_path(request) == "/shop/en/portal/[hidden]/in/[hidden]/17/b"
    with translation.override("de"):
        assert shown_path(request).startswith("/en/portal/<token>/in/")
