"""Private names of libraries, without which Sekali would go on silently with a worse result.

Each test fails if the library renames one.
"""

import asyncio
import inspect
import io
import threading
from unittest import mock

import httpx
import psycopg
import pytest
from asgiref.sync import AsyncToSync, SyncToAsync, async_to_sync, sync_to_async
from celery import Celery
from celery.exceptions import SoftTimeLimitExceeded
from django.core.handlers.wsgi import WSGIRequest
from django.db import connection, transaction

from operations.celery.calls import arguments
from operations.dependencies import http_client
from operations.http import view_writes
from operations.http.idempotency import content
from operations.running.attempts import abandoned
from operations.store.database import forks
from tests.lab.closed_port import CLOSED_PORT


def request_with(body, length):
    environment = {"REQUEST_METHOD": "POST", "CONTENT_LENGTH": str(length)}
    return WSGIRequest(environment | {"wsgi.input": io.BytesIO(body)})


def test_a_request_reads_its_body_from_stream():
    request = request_with(b"sent", 4)
    request._stream = io.BytesIO(request._stream.read().upper())
    assert request.body == b"SENT"


@pytest.mark.parametrize(("length", "is_cut_off"), [(4, False), (9, True)])
def test_pos_shows_that_a_body_was_cut_off(length, is_cut_off):
    request = request_with(b"sent", length)
    request.read()
    assert content._was_cut_off(request._stream) == is_cut_off


def test_non_atomic_requests_marks_a_view():
    view = transaction.non_atomic_requests(lambda _request: None)
    assert view_writes.is_marked_non_atomic(view)
    assert not view_writes.is_marked_non_atomic(view, "other")


def test_connection_pools_has_the_open_pool(db):
    pooled = connection.copy("pooled")
    pooled.settings_dict.update(CONN_MAX_AGE=0, OPTIONS={"pool": {"min_size": 0, "max_size": 1}})
    try:
        pooled.pool.open()
        assert forks._pool_of(pooled) is pooled.pool
    finally:
        pooled.close_pool()


def test_orig_run_is_the_function_behind_autoretry():
    def send():
        pass

    with Celery(set_as_current=False, fixups=[]) as app:
        task = app.task(send, autoretry_for=[OSError], shared=False, lazy=False)
        assert arguments.function_of(task) is send
        assert task.run is not send


def test_httpx_connects_through_network_backend():
    with (
        mock.patch.object(http_client._Network, "connect_tcp", side_effect=httpx.HTTPError("own")),
        http_client._make_client({"trust_env": False}) as client,
        pytest.raises(httpx.HTTPError, match=r"^own$"),
    ):
        client.get(f"http://127.0.0.1:{CLOSED_PORT}/")


def test_executors_has_the_thread_that_waits_in_async_to_sync():
    async def look():
        return await asyncio.wrap_future(AsyncToSync.executors.current.submit(threading.get_ident))

    assert async_to_sync(look)() == threading.get_ident()


def test_single_thread_executor_serves_asyncio_run():
    thread = SyncToAsync.single_thread_executor.submit(threading.get_ident).result()
    assert asyncio.run(sync_to_async(threading.get_ident)()) == thread


def test_psycopg_waits_with_a_list_of_interruptions():
    assert "_INTERRUPTED" in inspect.unwrap(psycopg.Connection.wait).__code__.co_names
    others = set(psycopg.connection._INTERRUPTED) - {SoftTimeLimitExceeded}
    assert others == {KeyboardInterrupt, SystemExit}


@pytest.mark.parametrize(
    ("combine", "name"),
    [
        (asyncio.gather, abandoned._GATHER),
        (lambda future: asyncio.as_completed([future]), abandoned._AS_COMPLETED),
    ],
)
def test_asyncio_gives_a_future_the_callback_that_sekali_looks_for(combine, name):
    async def look():
        combined = combine(future := asyncio.Future())
        ((callback, _context),) = future._callbacks
        assert callback.__qualname__ == name
        if combine is asyncio.gather:
            assert abandoned._gathering(callback) is combined

    asyncio.run(look())
