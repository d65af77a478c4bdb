"""Sentry hears once of each way in which a call dies, and its cron monitor hears of no wait."""

from collections import Counter

import pytest

from tests.lab.receiver import receiver
from tests.lab.waiting import wait_until

# Sentry patches Celery before the worker is imported.
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("cold_starts")]


@pytest.fixture
def sentry(lab):
    with receiver(lab.port()) as sentry:
        yield sentry


def start(new_shop, sentry, tasks, **env):
    shop = new_shop("durable", ADD_ONS="sentry", SENTRY_DSN=sentry.env["SENTRY_DSN"], **env)
    shop.project.append("shop/tasks.py", tasks)
    return shop, shop.worker("-c 1")


def errors(sentry):
    events = [each for each in sentry.sentry_items("event") if "exception" in each]
    return Counter(each["exception"]["values"][-1]["type"] for each in events)


DEATHS = """
import asyncio, os, signal, sys, time
import sentry_sdk
from celery import shared_task
from celery.exceptions import Ignore, Reject
from django.db import connection
from operations import NotReady

if "worker" in sys.argv:
    sentry_sdk.capture_message("The main process reports before its first fork.")
    sentry_sdk.flush(30)

@shared_task
def bug():
    raise KeyError

@shared_task(sekali={"rerun_lost": False})
def killed():
    os.kill(os.getpid(), signal.SIGKILL)

@shared_task(time_limit=2)
def too_slow():
    signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    time.sleep(300)

@shared_task(sekali={"atomic": True})
def refused_commit():
    with connection.cursor() as cursor:
        cursor.execute("CREATE TEMP TABLE t (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)")
        cursor.execute("INSERT INTO t VALUES (1), (1)")

@shared_task(before_start=lambda *_: 1 / 0)
def broken_hook():
    pass

@shared_task
def no_exception_subclass():
    raise asyncio.CancelledError

@shared_task(autoretry_for=(Exception,), retry_backoff=1)
def waits_too_long():
    raise NotReady(1.5)

@shared_task
def rejected():
    raise Reject

@shared_task(bind=True)
def reports_itself(self):
    self.update_state(state="FAILURE", meta={"exc_type": "ValueError", "exc_message": []})
    raise Ignore

def die(*names):
    from operations.models import Operation
    for name in names:
        call = Operation.objects.filter(pk=globals()[name].delay().id)
        while call.filter(state__in=["pending", "running"]).exists():
            time.sleep(0.1)
"""
#: Tasks that run in turn, and their events. Each ``bug`` runs in a child that was forked after an
#: event of its parent, and no later event may be needed to send the child's.
STEPS = [
    (["bug"], ["KeyError"]),
    (["killed", "bug"], ["WorkerLost", "KeyError"]),
    (["too_slow", "bug"], ["WorkerLost", "KeyError"]),
    (
        ["refused_commit", "broken_hook", "no_exception_subclass", "waits_too_long"],
        ["IntegrityError", "ZeroDivisionError", "CancelledError", "NotReady"],
    ),
    (["rejected", "reports_itself"], []),
]


def test_each_death_is_reported_once_while_the_worker_runs(new_shop, sentry):
    limits = {"SEKALI_DEFER_LIMIT": "1", "MAX_LOSSES": "1"}
    # Send no traces, because later data would push out an event that a child has held back.
    shop, process = start(new_shop, sentry, DEATHS, NO_TRACES="1", **limits)
    expected = Counter()
    for tasks, events in STEPS:
        shop.evaluate("shop.tasks", f"die(*{tasks})")
        expected.update(events)
        wait_until(lambda: errors(sentry) == expected, message=f"the events of {tasks}")
    process.terminate()
    assert errors(sentry) == expected
    assert {state for _, state in shop.stored_calls()} == {"dead"}


TICKS = """
import sentry_sdk
from celery import shared_task
from celery.beat import ScheduleEntry, Scheduler
from locks import Lease, leased

@shared_task
@leased("catalog", ttl=30)
def waits():
    pass

@shared_task(autoretry_for=(Exception,), retry_backoff=1)
@leased("catalog", ttl=30)
def waits_by_retry():
    pass

@shared_task(bind=True)
def retries(self):
    if not self.request.retries:
        raise self.retry(countdown=0)

def tick_while_held(until):
    import time
    from operations.models import Operation
    with Lease("catalog", ttl=300):
        for task in (waits, waits_by_retry, retries):
            entry = ScheduleEntry(task.__name__, task.name, schedule=3600, app=task.app)
            Scheduler(task.app, lazy=True).apply_entry(entry)
        while Operation.objects.filter(**until).count() < 2:
            time.sleep(0.1)
    sentry_sdk.flush(30)
"""
#: A wait for a lease has no limit, so these tasks wait for something else.
NEVER_READY = "from operations import NotReady" + TICKS.replace(
    '@leased("catalog", ttl=30)\n', ""
).replace("    pass", "    raise NotReady(0.5)")


@pytest.mark.in_ci("short")
@pytest.mark.parametrize("wait", ["short", "too long"])
def test_a_wait_is_an_error_for_the_monitor_only_if_it_makes_a_dead_letter(new_shop, sentry, wait):
    tasks, limit = (TICKS, {}) if wait == "short" else (NEVER_READY, {"SEKALI_DEFER_LIMIT": "1"})
    shop, process = start(new_shop, sentry, tasks, **limit)
    until = {"deferred_since__isnull": False} if wait == "short" else {"state": "dead"}
    shop.evaluate("shop.tasks", f"tick_while_held({until})")
    shop.wait_until_settled()
    process.terminate()
    seen = {}
    for each in sentry.sentry_items("check_in"):
        seen.setdefault(each["monitor_slug"], set()).add(each["status"])
    of_wait = {"in_progress", "ok" if wait == "short" else "error"}
    # An ordinary retry stays an error, as on plain Celery.
    of_retry = {"in_progress", "error", "ok"}
    assert seen == {"waits": of_wait, "waits_by_retry": of_wait, "retries": of_retry}
