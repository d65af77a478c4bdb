"""The same callers of one service twice: ``guarded`` by a circuit breaker, and ``plain``."""

import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from urllib.request import urlopen

from celery import current_app, shared_task
from django.http import HttpResponse
from django.test import Client
from django.urls import path

from locks import Lease
from operations import Dependency, operation
from operations.dependencies import BreakerPolicy

TIMEOUT = float(os.environ["SERVICE_TIMEOUT"])
COOLDOWN = float(os.environ["COOLDOWN"])
CRM = Dependency(
    "crm",
    connect_timeout=TIMEOUT,
    total_timeout=TIMEOUT,
    failures=[OSError],
    fail_fast="FAIL_FAST" in os.environ,
    breaker=BreakerPolicy(cooldown=COOLDOWN, longest_cooldown=2 * COOLDOWN),
)
RETRIES = {"autoretry_for": (OSError,), "max_retries": 5}
urlpatterns = []


def declare(side, guard, **options):
    def ask(caller, record):
        with guard():
            urlopen(
                f"http://127.0.0.1:{os.environ['SERVICE_PORT']}/{side}/{caller}/{record}",
                timeout=TIMEOUT,
            ).close()

    @shared_task(name=f"{side}.retrying", default_retry_delay=0.1, sekali=options, **RETRIES)
    def retrying(record):
        ask("waits", record)

    @operation(f"{side}.operation", atomic=False, **RETRIES, **options)
    def as_operation(record: str):
        ask("waits", record)

    @shared_task(name=f"{side}.once")
    def once(record):
        ask("once", record)

    def view(_request, record):
        try:
            ask("view", record)
        except OSError:
            return HttpResponse("fallback")
        return HttpResponse("ok")

    urlpatterns.append(path(f"{side}/<record>", view))
    return {"retrying": retrying.delay, "operation": as_operation.enqueue, "once": once.delay}


SIDES = {
    "plain": declare("plain", nullcontext),
    "guarded": declare("guarded", CRM.call, dependencies=["crm"]),
}


def call(record, **counts):
    for callers in SIDES.values():
        for caller, count in counts.items():
            for _ in range(count):
                callers[caller](record)


def visit(record):
    """Return the different pages that each side shows to several visitors at once."""

    def page(side):
        response = Client(raise_request_exception=False).get(f"/{side}/{record}")
        return response.text if response.status_code == 200 else str(response.status_code)

    with ThreadPoolExecutor(4) as pool:
        return {side: sorted(set(pool.map(page, [side] * 12))) for side in SIDES}


@shared_task(sekali={"resource": "ledger"})
def book():
    pass


def states_of_waiting_calls(patience):
    """Return what Flower shows after a worker has tried a call behind a breaker or a lease."""
    for _ in range(10):
        with suppress(OSError), CRM.call():
            raise OSError
    flower, ids, shown = current_app.events.State(), [], {}
    with Lease("ledger", ttl=600), current_app.connection() as connection:

        def on_event(event):
            flower.event(event)
            if not ids:  # a heartbeat shows that events arrive
                ids.extend([SIDES["guarded"]["retrying"]("healthy").id, book.delay().id])
            if event["type"] == "task-retried":
                shown[event["uuid"]] = flower.tasks[event["uuid"]].state
            receiver.should_stop = len(shown) == len(ids) or time.monotonic() > deadline

        deadline = time.monotonic() + patience
        receiver = current_app.events.Receiver(connection, handlers={"*": on_event})
        receiver.capture()
    return [shown.get(id) or flower.tasks[id].state for id in ids]
