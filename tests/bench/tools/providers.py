"""Celery tasks that call the mock services of ``bench.providers``, with three retries each."""

import os
import time
from contextlib import nullcontext
from functools import cache

import httpx
from celery import signals

from tests.bench.shop import ENDPOINTS, EVENT_INTERVAL, PROVIDER_CALLS, REQUEST_TIMEOUT, TOOL
from tests.bench.tools.celery import app, send, work

_client = cache(lambda: httpx.Client(timeout=REQUEST_TIMEOUT, trust_env=False))
signals.task_failure.connect(lambda **_: work.count_job(), weak=False)


def _dependency(name, **limits):
    if TOOL != "sekali":
        return None
    from operations import Dependency

    timeouts = dict.fromkeys(("connect_timeout", "total_timeout"), REQUEST_TIMEOUT)
    return Dependency(name, failures=[httpx.HTTPError], **timeouts, **limits)


def _task(name, dependency=None, **options):
    options["dependencies"] = [dependency.name] if dependency else []

    @app.task(name=name, autoretry_for=(httpx.HTTPError,), retry_backoff=1, sekali=options)
    def request(endpoint=0, due_at=0):
        with dependency.call() if dependency else nullcontext():
            _client().get(f"{os.environ['BENCH_PROVIDER']}/{endpoint}/{due_at}").raise_for_status()
        work.count_job()

    return request


_PROVIDER = _dependency("provider", rate="9/s")
_SHARING = [_task(name, _PROVIDER) for name in ("contacts", "deals", "notes")]
_task("per", _dependency("hooks", per="{endpoint}"), resource="endpoint:{endpoint}")
_task("resource", resource="endpoint:{endpoint}")


def ping():
    send("noop", 0)


def call_provider():
    """Two tasks get 30 calls each, and the first task the rest."""
    for number in range(PROVIDER_CALLS):
        _SHARING[number % 3 if number < 90 else 0].delay()


def send_events(task, count):
    due_at = time.monotonic()
    for _ in range(count):
        for endpoint in range(ENDPOINTS):
            app.tasks[task].delay(endpoint, due_at)
        due_at += EVENT_INTERVAL
        time.sleep(max(0, due_at - time.monotonic()))
