"""Which requests are repeats, and what they get."""

import json
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from operator import attrgetter, methodcaller
from types import SimpleNamespace

import pytest
from django.contrib.auth.models import AnonymousUser, Group, User
from django.db import connection
from django.http import HttpResponse, StreamingHttpResponse
from django.test.utils import CaptureQueriesContext
from rest_framework.decorators import action
from rest_framework.permissions import IsAuthenticated
from rest_framework.renderers import BrowsableAPIRenderer, JSONRenderer
from rest_framework.response import Response
from rest_framework.views import exception_handler

from operations.api import idempotent
from operations.http.problem import ApiProblem
from operations.models import StoredResponse
from tests.lab.idempotent_site import (
    Groups,
    Open,
    OwnDispatch,
    closing,
    code_of,
    create,
    elsewhere,
    is_replay,
    save,
    saved,
)
from tests.lab.waiting import PATIENCE

pytestmark = pytest.mark.slow

REUSED = 422, "idempotency_key_reused"
INVALID = 400, "idempotency_key_invalid"
MISSING = 400, "idempotency_key_missing"


@pytest.mark.quick
def test_each_unsafe_action_of_a_viewset_runs_once(site, either_mode):
    @idempotent(atomic=True)
    class View(Groups):
        @action(detail=True, methods=["post"])
        def copy(self, _request, pk):
            return Response({"id": save().pk}, 202, headers={"Location": f"/copies/{pk}"})

    site.register(View)
    url = f"/groups/{save('old').pk}"
    for method, path, status in [
        ("POST", "/groups", 201),
        ("PUT", url, 200),
        ("PATCH", url, 200),
        ("POST", f"{url}/copy", 202),
        ("DELETE", url, 204),
    ]:
        send = partial(site.send, json.dumps({"name": method}), path=path, method=method)
        first, repeat = send(key=method + path), send(key=method + path)
        assert (first.status_code, repeat.status_code, is_replay(first)) == (status, status, False)
        assert (repeat.content, repeat.data) == (first.content, first.data)
        assert dict(repeat.headers) == {**first.headers, "Idempotent-Replayed": "true"}
    assert (saved("POST"), saved(), Group.objects.count()) == (1, 1, 2)


@pytest.mark.parametrize("request_", [{"key": None}, {"method": "GET", "key": "not valid"}])
def test_other_requests_get_no_query_and_no_transaction(site, request_):
    site.serve(lambda _: Response(connection.in_atomic_block), base=OwnDispatch)
    with CaptureQueriesContext(connection) as queries:
        assert site.send(**request_).json() is False
    assert not queries


@pytest.mark.quick
def test_a_key_can_be_required_of_unsafe_requests(site):
    site.serve(required=True)
    assert (code_of(site.send(key=None)), saved()) == (MISSING, 0)
    assert site.send(key=None, method="GET").status_code == 201
    assert site.send(key=None, method="DELETE").status_code == 405


def test_keys_have_the_syntax_of_submit_view(site):
    site.serve()
    for key in ("", "k" * 256, "é", "a b", "a,b", '"open'):
        assert code_of(site.send(key=key)) == INVALID
    replays = [is_replay(site.send(key=key)) for key in ("order-42", '"order-42"', "Order-42")]
    assert replays == [False, True, False]


@pytest.mark.quick
@pytest.mark.req("K1")
def test_the_key_of_another_request_is_refused(site):
    site.serve()
    same = {"path": f"/{'x' * 300}%00?a=1&b=2"}
    site.send(**same)
    for other in (
        {"method": "PUT"},
        {"HTTP_HOST": "other"},
        {"path": "/other?a=1&b=2"},
        {"path": same["path"] + "&dry=1"},
        {"body": "[]"},
    ):
        assert code_of(site.send(**same | other)) == REUSED
    assert is_replay(site.send(path=f"/{'x' * 300}%00?b=2&a=1", HTTP_AUTHORIZATION="rotated"))
    assert saved() == 1


@pytest.mark.quick
@pytest.mark.req("K2")
def test_keys_belong_to_one_caller(site):
    site.serve()
    callers = [
        site.user,
        User.objects.create(username="other"),
        Group(pk=site.user.pk),
        SimpleNamespace(pk=site.user.pk),
        SimpleNamespace(pk=uuid.uuid4()),
    ]
    for caller in callers:
        assert [is_replay(site.send(user=caller)) for _ in range(2)] == [False, True]


@pytest.mark.parametrize("user", [None, AnonymousUser()])
@pytest.mark.parametrize(("scope", "shortest"), [(None, 32), (lambda _: "tenant", 21)])
def test_callers_without_a_user_need_a_long_key(site, user, scope, shortest):
    site.serve(scope=scope)
    assert code_of(site.send(user=user, key="k" * (shortest - 1))) == INVALID
    assert (site.statuses(user=user, key="k" * shortest), saved()) == ([201, 201], 1)


@pytest.mark.quick
def test_a_repeat_must_pass_the_permissions(site):
    site.serve(attributes={"permission_classes": [IsAuthenticated]})
    site.send(key="k" * 32)
    assert site.send(key="k" * 32, user=None).status_code == 401


class Tenant:
    name = "a"

    def scope(self):
        return self.name


def test_each_scope_has_its_own_keys(site, settings, monkeypatch):
    site.serve(scope=lambda request: request.headers["Tenant"])
    assert [is_replay(site.send(HTTP_TENANT=name)) for name in "xxy"] == [False, True, False]
    for meta in ({}, {"HTTP_TENANT": "x" * 256}):
        assert code_of(site.send(**meta)) == (400, "malformed_request")
    site.serve(scope=lambda request: Group(pk=int(request.headers["Tenant"]), name="same"))
    assert [is_replay(site.send(HTTP_TENANT=name)) for name in "112"] == [False, True, False]

    settings.SEKALI_MIDDLEWARE = [f"{__name__}.Tenant"]
    site.serve()
    assert [is_replay(site.send()) for _ in range(2)] == [False, True]
    monkeypatch.setattr(Tenant, "name", "b")
    assert not is_replay(site.send())


def test_a_scope_narrows_the_tenant(site, settings, monkeypatch):
    settings.SEKALI_MIDDLEWARE = [f"{__name__}.Tenant"]
    site.serve(scope=lambda _: 1)
    for name in "a", "b", "", "1":
        monkeypatch.setattr(Tenant, "name", name)
        assert [is_replay(site.send()) for _ in range(2)] == [False, True]
    assert {*StoredResponse.objects.values_list("scope", flat=True)} == {"a/1", "b/1", "/1", "1"}


def test_a_key_from_a_function_names_an_event_at_one_path(site):
    site.serve(key=lambda request: request.data["id"])
    send = partial(site.send, user=None, key=None)
    assert not is_replay(send('{"id": 7, "try": 1}'))
    assert is_replay(send('{"id": "7", "try": 2}'))
    assert not is_replay(send('{"id": 7}', path="/second"))
    assert [code_of(send(body)) for body in ("{}", "[]")] == [MISSING] * 2
    assert [code_of(send(f'{{"id": {id}}}')) for id in ("{}", "true", '""')] == [INVALID] * 3
    assert (send("{").status_code, saved()) == (400, 2)


def test_a_function_may_find_no_key(site):
    site.serve(lambda _: Response(connection.in_atomic_block), base=OwnDispatch, key=lambda _: None)
    assert site.send().json() is False
    assert not StoredResponse.objects.exists()


@pytest.mark.quick
@pytest.mark.parametrize("base", [Open, OwnDispatch])
def test_a_repeat_does_not_wait_for_the_first_request(site, base):
    early = []

    def handler(request):
        early.append(elsewhere(site.send))
        return create(request)

    def note_use(_view, _request):
        User.objects.update(first_name="a row that authentication locks")

    site.serve(handler, base=base, attributes={"perform_authentication": note_use})
    assert site.statuses() == [201, 201]
    assert [(code_of(each), each["Retry-After"]) for each in early] == [
        ((409, "request_in_progress"), "1")
    ]


@pytest.mark.parametrize(
    ("atomic", "key", "rows"), [(True, "1", 1), (False, "1", 1), (True, None, 8)]
)
@pytest.mark.req("K1")
def test_simultaneous_requests_have_one_effect_if_they_have_a_key(site, atomic, key, rows):
    start = threading.Barrier(8, timeout=PATIENCE)
    site.serve(atomic=atomic, attributes={"check_throttles": lambda *_: start.wait()})
    with ThreadPoolExecutor(8) as pool:
        responses = list(pool.map(closing, [partial(site.send, key=key)] * 8))
    assert {each.status_code for each in responses} <= {201, 409}
    assert saved() == len({each.content for each in responses if each.status_code == 201}) == rows


def test_a_first_request_that_an_older_snapshot_hides_is_not_repeated(site, atomic_requests):
    def take_snapshot(_view, request):
        if "Late" in request.headers:
            with connection.cursor() as cursor:
                cursor.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            elsewhere(site.send)

    site.serve(attributes={"check_throttles": take_snapshot})
    assert code_of(site.send(HTTP_LATE="yes")) == (409, "request_in_progress")
    assert (is_replay(site.send()), saved()) == (True, 1)


def test_a_stored_response_is_final_and_has_no_cookies(site):
    class Envelope(OwnDispatch):
        def finalize_response(self, request, response):
            response.data = {"data": response.data, "audit": save("audit").pk}
            response.set_cookie("session", "secret")
            return super().finalize_response(request, response)

    site.serve(base=Envelope)
    first, repeat = site.send(), site.send()
    assert (repeat.content, repeat["Seen"], saved("audit")) == (first.content, "once", 1)
    assert (list(first.cookies), list(repeat.cookies)) == (["session"], [])


@pytest.mark.parametrize("code", [methodcaller("get_codes"), attrgetter("default_code")])
def test_errors_have_the_projects_format(site, code):
    def handle(error, _context):
        return Response({"errors": [code(error)]}, error.status_code)

    site.serve(attributes={"get_exception_handler": lambda _: handle})
    site.send()
    response = site.send("[]")
    assert response.json() == {"errors": ["idempotency_key_reused"]}
    assert response["Content-Type"] == "application/json"


def test_with_drfs_handler_an_error_is_a_problem_that_advises_no_new_key(site):
    renderers = [JSONRenderer, BrowsableAPIRenderer]
    own = {"get_exception_handler": lambda _: exception_handler, "renderer_classes": renderers}
    site.serve(attributes=own)
    site.send()
    response = site.send("[]")
    assert (code_of(response), response["Content-Type"]) == (REUSED, "application/problem+json")
    assert "again unchanged" in response.json()["detail"]
    assert site.send("[]", HTTP_ACCEPT="text/html")["Content-Type"].startswith("text/html")


def test_the_browsable_api_is_repeated(site):
    site.register(
        idempotent(atomic=True)(
            type("View", (Groups,), {"renderer_classes": [BrowsableAPIRenderer]})
        )
    )
    first, repeat = (site.send('{"name": "row"}', path="/groups") for _ in range(2))
    assert (first.status_code, repeat.content, saved()) == (201, first.content, 1)


def test_only_a_response_of_limited_size_is_repeated(site):
    responses = {
        "fits": HttpResponse(b"\0\xff" * 2**19),
        "large": HttpResponse(b"x" * (2**20 + 1)),
        "streamed": StreamingHttpResponse([b"x"]),
    }
    site.serve(lambda request: save() and responses[request.headers["Idempotency-Key"]])
    assert [len(site.send(key=key).getvalue()) for key in responses] == [2**20, 2**20 + 1, 1]
    assert site.send(key="fits").content == responses["fits"].content
    for repeat in (site.send(key="large"), site.send(key="streamed")):
        assert (code_of(repeat), "Retry-After" in repeat) == ((409, "response_not_stored"), False)
    assert saved() == 3


def test_a_view_can_pass_its_request_to_another(site):
    inner = site.serve()
    site.serve(lambda request: inner(request._request))
    assert (site.statuses(), saved()) == ([201, 201], 1)


def test_a_request_can_delete_its_own_user(site):
    site.serve(lambda _: Response(User.objects.all().delete()[0]))
    assert site.send().json() == 1


def test_a_projects_own_problem_keeps_its_default_code():
    class Billing(ApiProblem):
        default_code = "billing_error"

    assert Billing(402, "declined", "It was declined.", title="No").default_code == "billing_error"
