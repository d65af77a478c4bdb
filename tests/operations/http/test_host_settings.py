"""The views in a project with Django's default middleware and its own REST framework settings."""

import io
import logging

import pytest
from django.contrib.auth.models import Permission, User
from django.db import connection
from django.http import HttpResponse
from django.test import Client
from django.urls import include, path
from rest_framework import authentication, permissions, versioning
from rest_framework.response import Response
from rest_framework.views import APIView

from operations.http.api_view import ApiView
from operations.models import Operation
from operations.observability.logs import ContextFilter
from tests.lab.accepting import backlog
from tests.operations.api.expect import problem

pytestmark = [
    pytest.mark.slow,
    pytest.mark.urls(__name__),
    pytest.mark.usefixtures("broker", "cache_server"),
]
CSRF = "x" * 32


class Echo(ApiView):
    def post(self, request):
        logging.getLogger("shop").warning("inside")
        atomic = connection.in_atomic_block
        return Response({"data": request.data, "body": request.body.decode(), "atomic": atomic})


class Version(ApiView):
    def get(self, request):
        return Response({"version": request.version})


urlpatterns = [
    path("api/<version>/jobs/", include(("operations.api.urls", "jobs"))),
    path("api/<version>/", include("tests.lab.scripted.urls")),
    path("api/v2/jobs/page", lambda _: HttpResponse()),
    path("<version>/version", Version.as_view()),
    path("echo", Echo.as_view()),
    path("echo/open", Echo.as_view(permission_classes=[permissions.AllowAny])),
    path("echo/lax", Echo.as_view(permission_classes=[permissions.BasePermission])),
]


@pytest.fixture(autouse=True)
def _host(settings, monkeypatch):
    settings.MIDDLEWARE = [
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.middleware.csrf.CsrfViewMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ]
    settings.REST_FRAMEWORK = {}
    monkeypatch.setattr(APIView, "authentication_classes", [authentication.SessionAuthentication])
    monkeypatch.setattr(APIView, "permission_classes", [permissions.AllowAny])
    monkeypatch.setattr(APIView, "versioning_class", versioning.URLPathVersioning)


def logged_in():
    client = Client(enforce_csrf_checks=True)
    client.force_login(User.objects.create(username="customer"))
    client.cookies["csrftoken"] = CSRF
    return client


def post(client, url="/api/v2/scripted", body="{}", **meta):
    meta = {"HTTP_IDEMPOTENCY_KEY": "k", "HTTP_X_CSRFTOKEN": CSRF, **meta}
    return client.post(url, body, "application/json", **meta)


def test_a_session_with_a_csrf_token_is_accepted(db):
    client = logged_in()
    problem(post(client, HTTP_X_CSRFTOKEN=""), 403, "forbidden")
    accepted = post(client, HTTP_X_REQUEST_ID="mine")
    assert accepted.status_code == 202
    assert accepted["Location"] == f"/api/v2/jobs/operations/{accepted.json()['id']}"
    assert accepted["X-Request-ID"] == Operation.objects.get().request_id == "mine"
    assert accepted["Cache-Control"] == "no-store"
    assert accepted["Vary"] == "Authorization, Prefer, Cookie"
    assert client.get(accepted["Location"]).json()["state"] == "pending"


def test_without_the_status_urls_there_is_no_location(db, settings):
    settings.ROOT_URLCONF = "tests.lab.scripted.urls"
    accepted = post(logged_in(), "/scripted")
    assert (accepted.status_code, accepted.get("Location")) == (202, None)


def test_anonymous_callers_are_refused_unless_the_view_opts_in(db, client):
    for url in ("/api/v2/scripted", "/echo", "/echo/lax"):
        problem(post(client, url), 403, "unauthenticated")
    problem(client.get("/api/v2/jobs/operations"), 403, "unauthenticated")
    assert post(client, "/echo/open").status_code == 200


def test_the_permissions_of_the_host_apply(db, monkeypatch):
    monkeypatch.setattr(APIView, "permission_classes", [permissions.DjangoModelPermissions])
    client = logged_in()
    problem(post(client), 403, "forbidden")
    User.objects.get().user_permissions.add(Permission.objects.get(codename="add_operation"))
    assert post(client).status_code == 202


def test_an_operation_without_an_owner_is_visible_to_no_client(db, client):
    backlog(1, user=None, analyze=False)
    url = f"/api/v2/jobs/operations/{Operation.objects.get().pk}"
    customer = logged_in()
    for caller, status in ((client, 403), (customer, 404)):
        assert caller.get(url).status_code == post(caller, f"{url}/cancel").status_code == status
    for query in ("", "?state=pending"):
        assert customer.get(f"/api/v2/jobs/operations{query}").json()["results"] == []


def test_the_versioning_of_the_host_informs_but_refuses_nothing(db, monkeypatch):
    monkeypatch.setattr(versioning.URLPathVersioning, "allowed_versions", ["v2"])
    client = logged_in()
    assert [client.get(f"/v{n}/version").json()["version"] for n in (2, 3)] == ["v2", None]


def test_atomic_requests_does_not_apply(database, monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
    echoed = post(logged_in(), "/echo", '{"a": 1}').json()
    assert echoed == {"data": {"a": 1}, "body": '{"a": 1}', "atomic": False}


def test_bad_bodies_and_paths_get_a_problem(db, settings):
    settings.SEKALI_BODY_LIMIT = 1024
    client = logged_in()
    chunked = {"HTTP_TRANSFER_ENCODING": "chunked", "CONTENT_LENGTH": ""}
    cut_off = {"CONTENT_LENGTH": "9", "wsgi.input": io.BytesIO(b"{}")}
    problem(post(client, body="{}".ljust(1025)), 413, "body_too_large")
    problem(post(client, body="{"), 400, "malformed_body")
    problem(post(client, HTTP_CONTENT_ENCODING="gzip"), 415, "unsupported_media_type")
    problem(post(client, **chunked), 411, "malformed_request")
    problem(post(client, **cut_off), 400, "incomplete_body")
    problem(post(client, "/api/%00/scripted"), 404, "not_found")
    assert not Operation.objects.exists()
    assert post(client, body="{}".ljust(1024)).status_code == 202


def test_pages_of_the_host_get_none_of_our_headers(client):
    assert set(client.get("/api/v2/jobs/page").headers) == {"Content-Type"}


def test_middleware_that_the_project_lists_too_logs_a_request_once(db, settings, caplog):
    settings.MIDDLEWARE = [
        "operations.http.middleware.RequestLogMiddleware",
        "operations.http.content_policy.ContentPolicyMiddleware",
        *settings.MIDDLEWARE,
    ]
    client = logged_in()
    accepted = post(client)
    (line,) = (record for record in caplog.records if record.msg == "request_finished")
    assert (line.operation_id, line.user) == (accepted.json()["id"], User.objects.get().pk)
    assert set(client.get("/api/v2/jobs/page").headers) == {"Content-Type", "X-Request-ID"}


def test_the_log_format_of_the_host_can_use_our_ids(client, monkeypatch):
    handler = logging.StreamHandler(io.StringIO())
    handler.addFilter(ContextFilter())
    handler.setFormatter(logging.Formatter("%(request_id)s %(message)s"))
    monkeypatch.setattr(logging.getLogger("shop"), "handlers", [handler])
    post(client, "/echo/open", HTTP_X_REQUEST_ID="mine")
    logging.getLogger("shop").warning("outside")
    assert handler.stream.getvalue() == "mine inside\n- outside\n"


def test_a_plain_formatter_shows_no_personal_value_of_a_failed_view(db, caplog):
    failed = post(logged_in(), "/api/v2/scripted/personal", {"label": "Jane Doe"})
    problem(failed, 500, "internal_error")
    assert "[hidden] is not in the list" in caplog.text
    assert "Jane Doe" not in caplog.text
