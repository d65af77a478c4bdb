"""Async functions, classes and endpoints. ``tests/own_worker`` serves them with uvicorn."""

import asyncio
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from celery import group
from celery.contrib.django.task import DjangoTask
from django.contrib.auth.models import Group
from django.core.handlers.asgi import ASGIHandler
from django.db import connection, transaction
from django.http import Http404, HttpResponse, JsonResponse
from django.test import AsyncClient
from django.urls import clear_url_caches, path
from django.utils import translation
from django.utils.decorators import method_decorator
from django.views import View
from ninja import NinjaAPI
from ninja_extra import NinjaExtraAPI, api_controller, route

from locks import Lease
from locks.leases.held_leases import leases_on
from operations.api import idempotent
from operations.models import Operation
from operations.observability import logs
from operations.testing import resend_requests
from tests.lab.idempotent_site import JSON, closing, code_of, is_replay, saved
from tests.lab.waiting import PATIENCE

pytestmark = pytest.mark.slow

LONG = "k" * 32


async def create(_request):
    row = await Group.objects.acreate(name=f"row {uuid.uuid4()}")
    return JsonResponse({"id": row.pk}, status=201)


def as_function(work, protect):
    return path("act", protect(work))


def new_class(work):
    class Act(View):
        async def post(self, request):
            return await work(request)

        get = post

    return Act


def as_class(work, protect):
    return path("act", protect(new_class(work)).as_view())


def as_handler(work, protect):
    return path("act", method_decorator(protect, name="post")(new_class(work)).as_view())


def as_ninja(work, protect):
    api = NinjaAPI()

    @api.api_operation(["GET", "POST"], "act")
    @protect
    async def act(request):
        return await work(request)

    return path("", api.urls)


def as_controller(work, protect):
    @api_controller
    class Rows:
        @route.generic("act", methods=["GET", "POST"])
        @protect
        async def act(self, request):
            return await work(request)

    api = NinjaExtraAPI()
    api.register_controllers(Rows)
    return path("", api.urls)


@pytest.fixture(params=[as_function, as_class, as_handler, as_ninja, as_controller])
def serve(request, site, settings):
    if request.param is as_controller:
        settings.INSTALLED_APPS = [*settings.INSTALLED_APPS, "ninja_extra"]

    def serve(work=create, **options):
        site.urlpatterns = [request.param(work, idempotent(**{"atomic": True} | options))]
        clear_url_caches()

    return serve


def synchronous(get_response):
    return lambda request: get_response(request)  # noqa: PLW0108


def releasing(get_response):
    """Middleware that lets the coroutine go on which the view has left behind."""

    async def middleware(request):
        response = await get_response(request)
        request.may_go_on.set()
        await asyncio.wait([request.straggler], timeout=PATIENCE)
        return response

    return middleware


releasing.sync_capable, releasing.async_capable = False, True


@pytest.fixture(params=[[], [f"{__name__}.synchronous"]], ids=["async", "sync"])
def _either_middleware(request, site, settings):
    settings.MIDDLEWARE = request.param


def post():
    client = AsyncClient(raise_request_exception=False)
    return async_to_sync(client.post)("/act", "{}", JSON, headers={"Idempotency-Key": LONG})


@pytest.mark.quick
@pytest.mark.parametrize("atomic", [True, False])
def test_it_runs_once_for_each_key_under_asgi_and_wsgi(site, serve, atomic):
    serve(atomic=atomic)
    first, repeat = post(), site.send(key=LONG)
    assert (first.status_code, first.json(), is_replay(repeat)) == (201, repeat.json(), True)
    assert code_of(site.send("[]", key=LONG)) == (422, "idempotency_key_reused")
    assert (saved(), logs.current("idempotency_key")) == (1, "")


@pytest.mark.parametrize("options", [{}, {"field": "token"}])
def test_a_request_without_a_key_runs_each_time_and_has_no_transaction(site, serve, options):
    async def work(request):
        assert not await sync_to_async(lambda: connection.in_atomic_block)()
        return await create(request)

    serve(work, **options)
    assert (site.statuses(key=None), saved()) == ([201, 201], 2)


@pytest.mark.parametrize(
    ("error", "statuses", "rows"), [(ConnectionError, [500, 201], 1), (Http404, [404, 404], 1)]
)
def test_only_a_server_error_rolls_the_async_orm_back(serve, error, statuses, rows):
    errors = [error]

    async def work(request):
        response = await create(request)
        if errors:
            raise errors.pop()
        return response

    serve(work)
    assert ([post().status_code for _ in range(2)], saved()) == (statuses, rows)


CALLS = {
    "delay": lambda task: task.delay(),
    "on_commit": lambda task: task.delay_on_commit(),
    "group": lambda task: group(task.s()).delay(),
}


@pytest.mark.parametrize("way", CALLS)
def test_a_call_without_await_belongs_to_the_transaction(serve, durable_app, way):
    errors = [ConnectionError]

    @durable_app.task(name="shop.ship", shared=False, base=DjangoTask)
    def ship(): ...

    async def work(request):
        CALLS[way](ship)
        if errors:
            raise errors.pop()
        return await create(request)

    serve(work)
    assert (post().status_code, Operation.objects.count()) == (500, 0)
    assert (post().status_code, Operation.objects.count()) == (201, 1)


def test_a_coroutine_that_a_failed_view_has_left_writes_nothing(serve, settings):
    async def write_late(request):
        await request.may_go_on.wait()
        await create(request)

    async def fail():
        raise ConnectionError

    async def work(request):
        request.may_go_on = asyncio.Event()
        request.straggler = asyncio.create_task(write_late(request))
        stragglers.append(request.straggler)
        await asyncio.gather(request.straggler, fail())

    stragglers, settings.MIDDLEWARE = [], [f"{__name__}.synchronous", f"{__name__}.releasing"]
    serve(work)
    assert (post().status_code, saved()) == (500, 0)
    assert isinstance(stragglers[0].exception(), RuntimeError)


def test_a_lease_lasts_until_the_commit(serve, locks):
    async def work(request):
        async with Lease("rows", ttl=500):
            response = await create(request)
        assert await sync_to_async(leases_on)("rows")
        return response

    serve(work)
    assert (post().status_code, leases_on("rows")) == (201, [])


def test_middleware_sees_the_language_that_the_view_has_chosen(serve, settings):
    async def work(request):
        translation.activate("de")
        return await create(request)

    settings.MIDDLEWARE = ["django.middleware.locale.LocaleMiddleware"]
    serve(work)
    with translation.override("en"):
        assert post()["Content-Language"] == "de"


@pytest.mark.usefixtures("_either_middleware")
@pytest.mark.parametrize(("method", "rows"), [("POST", 1), ("GET", 0)])
def test_only_a_protected_request_goes_on_after_its_client_has_hung_up(
    serve, monkeypatch, method, rows
):
    has_begun, may_end = threading.Event(), threading.Event()
    headers = [(b"host", b"testserver"), (b"idempotency-key", LONG.encode())]
    headers += [(b"content-type", JSON.encode()), (b"content-length", b"2")]
    events = [{"type": "http.request", "body": b"{}"}]

    async def work(request):
        has_begun.set()
        await asyncio.to_thread(may_end.wait, PATIENCE)
        return await create(request)

    async def receive():
        if events:
            return events.pop()
        await asyncio.to_thread(has_begun.wait, PATIENCE)
        asyncio.get_running_loop().call_later(0.2, may_end.set)
        return {"type": "http.disconnect"}

    async def hang_up():
        scope = {"type": "http", "method": method, "path": "/act", "headers": headers}
        await ASGIHandler()(scope, receive, asyncio.Queue().put)
        may_end.set()

    monkeypatch.setitem(connection.settings_dict, "CONN_MAX_AGE", 0)  # as ASGI needs it
    serve(work)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(closing, lambda: asyncio.run(hang_up())).result()
    assert saved() == rows
    resent = post()
    assert (resent.status_code, is_replay(resent), saved()) == (201, bool(rows), 1)


def test_a_time_limit_in_dispatch_cancels_the_handler(site):
    async def work(request):
        await create(request)
        request.limit.reschedule(0)
        await asyncio.Event().wait()

    @idempotent(atomic=True)
    class Limited(new_class(work)):
        async def dispatch(self, request):
            try:
                async with asyncio.timeout(None) as request.limit:
                    return await super().dispatch(request)
            except TimeoutError:
                return HttpResponse(status=504)

    site.route(Limited.as_view())
    assert (post().status_code, saved()) == (504, 0)


def test_a_class_still_answers_other_methods(site):
    site.route(idempotent(atomic=True)(new_class(create)).as_view())
    assert [site.send(method=each).status_code for each in ("OPTIONS", "PUT")] == [200, 405]


def test_under_atomic_requests_an_exempt_view_may_have_a_transaction(site, atomic_requests):
    site.route(transaction.non_atomic_requests(idempotent(atomic=True)(create)))
    assert ([is_replay(post()) for _ in range(2)], saved()) == ([False, True], 1)


@pytest.mark.parametrize("make", [as_function, as_class])
def test_a_double_click_runs_once(browser, make):
    browser.serve(make(create, idempotent(atomic=True)).callback)
    assert (browser.submit().json(), saved()) == (browser.submit().json(), 1)


def test_a_projects_tests_can_resend_its_requests(site, serve):
    serve()
    with resend_requests(review=True) as resent:
        assert site.send(key=None).status_code == 201
    assert (resent, saved()) == (["POST /act"], 1)
