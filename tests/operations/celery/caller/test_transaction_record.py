"""Random transactions do what a small model says, and in that order; see ``transaction_end``."""

import itertools
import json
import random

import psycopg
import pytest
from celery.contrib.django.task import DjangoTask
from django.db import transaction
from kombu import Producer

from locks import Lease
from locks.cache.invalidation import invalidate
from locks.cache.server import CacheServer
from locks.leases.backends.valkey.backend import ValkeyBackend
from operations.celery.caller import packing
from operations.models import Operation
from tests.lab.durable.echo_app import declare
from tests.lab.durable.worker_child import child
from tests.operations.celery.caller.rollbacks import rolled_back, undone_by_hand

pytestmark = pytest.mark.slow

__all__ = ["child"]

BLOCKS = {"atomic": transaction.atomic, "rolled back": rolled_back, "by hand": undone_by_hand}
ACTIONS = "delay", "delay", "delay_on_commit", "invalidate", "lease", "callback"
#: What the rollback of each kind of block leaves. Django keeps callbacks after one made by hand.
SURVIVORS = {
    "atomic": set(ACTIONS),
    "rolled back": {"invalidate"},
    "by hand": {"invalidate", "callback", "delay_on_commit"},
}


def model(steps, commits):
    """Return the events of a transaction. A step is an action and a number, or a block."""
    events = []

    def left_by(block, steps):
        done = [
            each
            for name, value in steps
            for each in (left_by(name, value) if name in BLOCKS else [(name, value)])
        ]
        if block != "atomic":  # a savepoint gives its leases up at once
            events.extend(("release", n) for name, n in done if name == "lease")
        return [(name, n) for name, n in done if name in SURVIVORS[block]]

    done = left_by("atomic", steps)
    if commits:
        events.append(("commit", sorted(n for name, n in done if name.startswith("delay"))))
    if keys := sorted(n for name, n in done if name == "invalidate"):
        events.append(("invalidate", keys))
    events += [("release", n) for name, n in done if name == "lease"]
    later = {"callback": "callback", "delay": "publish", "delay_on_commit": "publish"}
    return events + [(later[name], n) for name, n in done if name in later and commits]


def random_steps(choose, numbers, depth=0):
    return [
        (choose.choice([*BLOCKS]), random_steps(choose, numbers, depth + 1))
        if depth < 3 and choose.random() < 0.25
        else (choose.choice(ACTIONS), next(numbers))
        for _ in range(choose.randrange(12 if depth == 0 else 6))
    ]


def in_any_order_of_releases(events):
    runs = itertools.groupby(events, lambda event: event[0] == "release")
    return [event for is_release, run in runs for event in (sorted(run) if is_release else run)]


@pytest.fixture
def events(locks, cache_server, monkeypatch):
    """What the database, the cache, the store of leases and the broker are told."""
    seen = []

    def watch(cls, method, describe):
        original = getattr(cls, method)

        def watched(self, *args, **options):
            seen.append(describe(*args, **options))
            return original(self, *args, **options)

        monkeypatch.setattr(cls, method, watched)

    def stored():
        rows = Operation.objects.filter(kind="celery:echo")
        return "commit", sorted(row.payload["args"][0] for row in rows)

    watch(psycopg.Connection, "commit", stored)
    watch(CacheServer, "delete", lambda keys: ("invalidate", sorted(int(k[4:]) for k in keys)))
    watch(ValkeyBackend, "release", lambda key, *_: ("release", int(key)))
    watch(Producer, "_publish", lambda body, *_: ("publish", json.loads(body)[0][0]))
    return seen


@pytest.mark.in_ci("0-plain", "1-task")
@pytest.mark.parametrize("owner", ["plain", "task"])
@pytest.mark.parametrize("seed", range(6))
def test_a_transaction_ends_as_the_model_says(child, events, monkeypatch, owner, seed):
    monkeypatch.setattr(packing, "PAGE", 3)
    choose, echo = random.Random(seed), declare(child.app, base=DjangoTask)

    def play(steps):
        for name, value in steps:
            if name in BLOCKS:
                with BLOCKS[name]():
                    play(value)
            elif name == "invalidate":
                invalidate(f"key:{value}")
            elif name == "lease":
                with Lease(str(value), ttl=600, fenced=False):
                    pass
            elif name == "callback":
                transaction.on_commit(lambda value=value: events.append(("callback", value)))
            else:
                getattr(echo, name)(value)

    def function(_number):
        events.clear()
        play(steps)
        transaction.set_rollback(not commits)

    task = child.app.task(name="play", shared=False, lazy=False, sekali={"atomic": True})(function)
    for _ in range(12):
        steps, commits = random_steps(choose, itertools.count()), choose.random() < 0.75
        if owner == "plain":
            transaction.atomic(function)(0)
        else:
            task.delay(0)
            child.attempt(Operation.objects.get(kind="celery:play"))
        expected = model(steps, commits)
        assert in_any_order_of_releases(events) == in_any_order_of_releases(expected), steps
        Operation.objects.all().delete()
