"""Ordinary uses of a failing service, on plain Celery or with Sekali, as ``$SEKALI`` says."""

import os
from contextlib import nullcontext
from urllib.error import HTTPError
from urllib.request import urlopen

from celery import shared_task, signals

from shop.notes import note

IS_PLAIN = os.environ["SEKALI"] == "absent"
SERVICES = {}
if not IS_PLAIN:
    from operations import Dependency
    from operations.dependencies import BreakerPolicy

    # No trial comes during a test, so the counts don't depend on the machine's speed.
    policy = BreakerPolicy(window=600, cooldown=600, longest_cooldown=600, ramp_start=50)
    for name in ("first", "second", "rows", "pages", "orders"):
        SERVICES[name] = Dependency(
            name,
            connect_timeout=60,
            total_timeout=60,
            failures=[OSError],
            breaker=policy,
            fail_fast=name in os.environ.get("FAIL_FAST", "").split(),
        )


def request(service, path=""):
    with nullcontext() if IS_PLAIN else SERVICES[service].call():
        urlopen(f"http://127.0.0.1:{os.environ['SERVICE_PORT']}/{service}/{path}").close()


def task(*dependencies):
    options = {} if IS_PLAIN else {"sekali": {"dependencies": dependencies}}
    return shared_task(autoretry_for=(OSError,), max_retries=5, default_retry_delay=0.1, **options)


@signals.task_postrun.connect
def note_attempt(task, **_):
    note("attempt", task.__name__)


@task()
def summarize():
    try:
        request("first")
    except OSError:
        request("second")


@task("rows")
def push_rows(count):
    for row in range(count):
        try:
            request("rows")
        except Exception:  # noqa: BLE001
            note("failed row", row)


@task("pages")
def import_pages(count):
    page = 0
    while page < count:
        try:
            request("pages")
        except HTTPError as error:
            if error.code != 429:
                raise
        else:
            note("page", page)
            page += 1


@task("orders")
def order():
    request("orders", "write")
    note("ordered")


def start(count):
    push_rows.delay(count)
    import_pages.delay(count)
    for _ in range(count):
        summarize.delay()
        order.delay()


def orders_stay_held():
    """If the breaker is open, read as a view does, and return whether the breaker is still open."""
    if IS_PLAIN or SERVICES["orders"].status().state != "open":
        return False
    request("orders", "read")
    return SERVICES["orders"].status().state == "open"
