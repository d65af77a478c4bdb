"""``BusyMiddleware``. Django's groups stand for what a view writes."""

import uuid
from types import SimpleNamespace

import pytest
from asgiref.sync import async_to_sync
from django.contrib.auth.models import Group
from django.db import connection, connections, transaction
from django.db.models.signals import post_save
from django.http import HttpResponse
from django.template import engines
from django.template.response import SimpleTemplateResponse
from django.test import AsyncClient, Client
from django.urls import path
from django.utils.decorators import method_decorator
from django.utils.deprecation import MiddlewareMixin
from django.views import View
from django.views.generic import CreateView
from rest_framework.decorators import api_view, permission_classes
from rest_framework.views import exception_handler

import operations as errors
from locks import Lease, LeaseHeld, LeaseUnavailable, leased
from locks.cache import Overloaded
from operations.api import idempotent
from operations.http import error_handlers
from operations.http.api_view import ApiView

pytestmark = pytest.mark.slow

BUSY = "operations.http.busy.BusyMiddleware"


@pytest.fixture
def send(database, settings):
    settings.MIDDLEWARE = [BUSY]

    def send(view, method="post", *, asgi=False, **headers):
        settings.ROOT_URLCONF = (path("", view),)
        client = (AsyncClient if asgi else Client)(raise_request_exception=False)
        request = getattr(client, method)
        headers["Idempotency-Key"] = str(uuid.uuid4())
        body = {"content_type": "application/json"} if method == "post" else {}
        return (async_to_sync(request) if asgi else request)("/", headers=headers, **body)

    return send


@pytest.fixture
def atomic_requests(send, monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)


def fail(error=None):
    raise error or LeaseHeld("seat:private")


def writing(then=fail):
    def view(request):
        Group.objects.create(name="written")
        return then() or HttpResponse()

    return view


def outcome(response):
    has_written = Group.objects.filter(name="written").exists()
    return response.status_code, response.get("Retry-After"), has_written


def in_drf(view, handler=exception_handler):
    view = api_view(["POST"])(permission_classes([])(view))
    view.cls.get_exception_handler = lambda _: handler
    return view


def in_class(view, base=View, decorators=()):
    @method_decorator(decorators, name="dispatch")
    class Page(base):
        permission_classes = []

        def post(self, request):
            return view(request)

    return Page.as_view()


@pytest.mark.quick
@pytest.mark.parametrize(
    ("error", "status", "wait"),
    [
        (LeaseHeld("private"), 409, "1"),
        (errors.KeyReused({"id": "private"}), 422, None),
        (errors.QuotaUsedUp("private", 40), 429, "40"),
        (errors.NotAccepting("private", True, 9), 503, "9"),
        (errors.NotReady(6.2, "private"), 503, "7"),
        (errors.NotReady(-1), 503, "1"),
        (errors.DependencyError("private", retry_after=20), 503, "20"),
        (errors.DatabaseUnavailable("private"), 503, "3"),
        (LeaseUnavailable("private"), 503, "3"),
        (Overloaded("private"), 503, "1"),
    ],
)
def test_each_error_has_its_problem(send, atomic_requests, error, status, wait):
    response = send(writing(lambda: fail(error)))
    assert outcome(response) == (status, wait, False)
    assert response["Content-Type"] == "application/problem+json"
    assert response.json()["status"] == status
    assert "private" not in response.text


@pytest.mark.parametrize("wrap", [in_class, lambda view: in_class(view, ApiView)])
def test_without_the_middleware_the_error_gives_500(send, settings, wrap):
    settings.MIDDLEWARE = []
    assert send(wrap(writing())).status_code == 500


def test_a_bug_keeps_its_500(send):
    assert send(writing(lambda: 1 / 0)).status_code == 500


def test_a_view_that_blocks_itself_keeps_its_500(send, locks):
    def nest():
        with Lease("seat", ttl=30), Lease("seat", ttl=30):
            pass

    assert send(writing(nest)).status_code == 500


def test_a_test_can_hold_a_lease_to_see_the_409(send, locks):
    view = leased("seat", ttl=30)(lambda _: HttpResponse())
    with Lease("seat", ttl=30):
        assert send(view).status_code == 409
    assert send(view).status_code == 200


@pytest.mark.parametrize("asgi", [False, True])
@pytest.mark.parametrize(
    "wrap",
    [
        transaction.atomic,
        idempotent(atomic=True),
        lambda view: in_drf(transaction.atomic(view)),
        lambda view: idempotent(atomic=True)(in_drf(view)),
        lambda view: idempotent(atomic=True)(in_drf(view, error_handlers.exception_handler)),
        lambda view: in_class(view, decorators=transaction.atomic),
    ],
)
def test_a_transaction_around_the_view_invites_a_repeat(send, wrap, asgi):
    assert outcome(send(wrap(writing()), asgi=asgi)) == (409, "1", False)


@pytest.mark.parametrize(
    "view",
    [
        transaction.non_atomic_requests(writing()),
        transaction.non_atomic_requests(writing(transaction.atomic(fail))),
        in_class(writing(), ApiView),
    ],
)
def test_work_that_may_stand_invites_no_repeat(send, atomic_requests, view):
    response = send(view)
    assert outcome(response) == (409, None, True)
    assert "check the result" in response.text
    assert "again" not in response.text


def test_an_atomic_receiver_is_no_transaction_around_a_generic_view(send, request):
    class Create(CreateView):
        model, fields = Group, ["name"]

        def get_form_kwargs(self):
            return {"data": {"name": "written"}}

    receiver = transaction.atomic(lambda **_: fail())
    post_save.connect(receiver, Group)
    request.addfinalizer(lambda: post_save.disconnect(receiver, Group))
    assert outcome(send(Create.as_view())) == (409, None, True)


@pytest.fixture
def second(atomic_requests, monkeypatch):
    """Another alias of the database, also with ``ATOMIC_REQUESTS``."""
    monkeypatch.setitem(connections.settings, "second", dict(connection.settings_dict))
    connections["second"] = connections.create_connection("default")
    connections["second"].connect()
    connections["second"].alias = "second"  # Django's tests refuse to connect an unknown alias
    yield connections.settings["second"]
    connections["second"].close()
    del connections["second"]


@pytest.mark.parametrize(
    ("alias", "is_atomic", "expected"),
    [
        ("second", False, (409, None, True)),
        ("second", True, (409, "1", False)),
        ("default", False, (409, "1", False)),
    ],
)
def test_every_written_database_must_roll_back(send, second, settings, alias, is_atomic, expected):
    second["ATOMIC_REQUESTS"] = is_atomic
    settings.DATABASE_ROUTERS = [SimpleNamespace(db_for_write=lambda *_, **__: alias)]
    assert outcome(send(writing())) == expected


def test_a_lease_that_is_lost_between_two_commits_keeps_its_500(send, second, locks):
    def lose():
        with Lease("seat", ttl=30):
            transaction.on_commit(locks.flush)

    assert outcome(send(writing(lose))) == (500, None, True)


def test_a_link_that_has_finished_under_a_lost_lease_keeps_its_500(send, locks):
    view = leased("seat", ttl=30)(transaction.atomic(writing(locks.flush)))
    assert outcome(send(view, "get")) == (500, None, True)


def test_an_async_view_that_reads_invites_a_repeat(send):
    async def view(request):
        fail()

    assert outcome(send(view, "get", asgi=True)) == (409, "1", False)


def failing_page():
    return SimpleTemplateResponse(engines["django"].from_string("{{ fail }}"), {"fail": fail})


@pytest.mark.parametrize("asgi", [False, True])
@pytest.mark.parametrize(
    "view",
    [
        writing(lambda: transaction.on_commit(fail)),
        writing(failing_page),
        transaction.non_atomic_requests(idempotent(atomic=False)(writing())),
    ],
)
def test_a_request_that_has_committed_keeps_its_500(send, atomic_requests, view, asgi):
    assert outcome(send(view, asgi=asgi)) == (500, None, True)


@pytest.mark.parametrize(
    ("wrap", "expected"),
    [
        (transaction.atomic, (503, None, False)),
        (idempotent(atomic=True), (503, None, False)),
        (lambda view: in_class(transaction.atomic(view)), (503, None, False)),
        (in_class, (500, None, True)),
    ],
)
def test_a_lost_lease_gives_503_only_if_it_rolls_back(send, locks, wrap, expected):
    def lose():
        with Lease("seat", ttl=30):
            locks.flush()

    response = send(wrap(writing(lose)))
    assert outcome(response) == expected
    assert response.status_code == 500 or response.json()["resend"] is False


def as_link(view):
    def link(request):
        request.method = "GET"
        view(request)

    return link


def logging_out(_):
    return transaction.atomic(lambda request: request.session.flush() or fail())


@pytest.mark.parametrize("engine", ["db", "signed_cookies"])
@pytest.mark.parametrize("saves_always", [False, True])
@pytest.mark.parametrize(
    ("wrap", "cart"),
    [
        (transaction.atomic, "book"),
        (lambda view: in_drf(transaction.atomic(view), error_handlers.exception_handler), "book"),
        (in_class, None),
        (as_link, None),
        (logging_out, None),
    ],
)
@pytest.mark.usefixtures("send")
def test_the_session_rolls_back_with_the_request(settings, engine, saves_always, wrap, cart):
    def fill(request):
        request.session["cart"] = "book"
        return HttpResponse()

    def check_out(request):
        del request.session["cart"]
        request.session.cycle_key()
        fail()

    settings.MIDDLEWARE = [BUSY, "django.contrib.sessions.middleware.SessionMiddleware"]
    settings.SESSION_ENGINE = f"django.contrib.sessions.backends.{engine}"
    settings.SESSION_SAVE_EVERY_REQUEST = saves_always
    settings.ROOT_URLCONF = (path("fill", fill), path("buy", wrap(check_out)))
    client = Client()
    client.post("/fill")
    assert client.post("/buy").status_code == 409
    assert client.session.get("cart") == cart


def test_a_browser_gets_a_page(send, atomic_requests):
    response = send(writing(), Accept="text/html,application/xml;q=0.9,*/*;q=0.8")
    assert outcome(response) == (409, "1", False)
    assert "<h1>Busy with other work</h1>" in response.text


class OwnHandler(MiddlewareMixin):
    def process_exception(self, *_):
        return HttpResponse(status=423)


def test_the_projects_handlers_come_first(send, settings):
    assert send(in_drf(lambda _: fail(), lambda *_: HttpResponse(status=418))).status_code == 418
    settings.MIDDLEWARE = [BUSY, f"{__name__}.OwnHandler"]
    assert send(writing()).status_code == 423


def test_the_exception_handler_takes_a_plain_django_request(send, rf):
    context = {"request": rf.post("/")}
    assert error_handlers.exception_handler(LeaseHeld("seat"), context).status_code == 409
