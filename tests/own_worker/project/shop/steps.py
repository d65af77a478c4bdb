"""Tasks with steps, a lease and a cache entry, and what a caller does with them."""

import os
import signal
from datetime import UTC, datetime, timedelta
from pathlib import Path

from celery import beat, current_app, shared_task, signals
from django.contrib.auth.models import Group
from django.db import connection

from locks import leased
from locks.cache import CacheEntry
from operations import current_claim
from shop.notes import is_first_time, note, wait_at, wait_for, wait_for_note


def exists(name: str):
    return Group.objects.filter(name=name).exists()


EXISTS = CacheEntry("exists", key="{name}", load=exists, ttl=600, tolerates=600, source="Group")


def create(name):
    Group.objects.create(name=name)
    note("step", name)
    if name == "second" and is_first_time("killed"):
        os.kill(os.getpid(), signal.SIGKILL)


@shared_task(sekali={"steps": True})
@leased("groups", ttl=15)
def create_two():
    for name in ("first", "second"):
        current_claim().step(name, create, name)


@shared_task(sekali={"invalidates": [EXISTS.on(name="{name}")]})
def create_and_linger(name):
    Group.objects.create(name=name)
    note("lingers", name)
    wait_at(name)
    current_claim().check_cancelled()


def stopped(name, **how):
    """Revoke a task after it has written. Return its state once the cache shows that write."""
    assert not EXISTS.get(name=name)
    result = create_and_linger.delay(name)
    wait_for_note("lingers", name)
    result.revoke(**how)
    if not how:
        Path(f"{name}.open").touch()
    wait_for(lambda: result.ready() and EXISTS.get(name=name))
    return result.state


def killed_and_stopped():
    killed = create_two.delay()
    states = [stopped("revoked"), stopped("terminated", terminate=True, signal="SIGKILL")]
    wait_for(killed.ready)
    return [killed.state, *states]


@shared_task(sekali={"steps": True})
def import_in_steps():
    current_claim().step("import", note, "imported", "in a step")


@shared_task(sekali={"atomic": True})
def import_atomically():
    note("imported", "atomically" if connection.in_atomic_block else "without a transaction")


def run_nightly_ticks():
    day = timedelta(days=1)
    current_app.conf.beat_schedule = {
        task.name: {"task": task.name, "schedule": day, "last_run_at": datetime.now(UTC) - day}
        for task in (import_in_steps, import_atomically)
    }
    service = beat.Service(current_app._get_current_object())
    signals.beat_init.send(sender=service)
    for _ in range(2):
        service.scheduler.tick()
