"""A table of tasks. :func:`main` runs it eagerly, with ``drain()`` or on a worker."""

import json
import os
import unittest
import warnings
from contextlib import suppress
from functools import partial
from pathlib import Path

import django
from celery import Celery, Task
from celery.exceptions import Ignore
from django.apps import apps
from django.db import IntegrityError, transaction
from django.test import TestCase

from locks.cache import cached
from operations import Handle, NotReady, OperationFailed, Refused, current_claim, testing
from operations.celery import make_durable

app = Celery("three_ways", broker=os.environ["REDIS_URL"])
make_durable(app)
asked = set()


def groups():
    return apps.get_model("auth", "Group").objects


def rows(name):
    return sorted(
        each.name.partition("/")[2] for each in groups().filter(name__startswith=f"{name}/")
    )


@cached(ttl=600)
def cached_rows(name):
    return rows(name)


def write(name, what="row"):
    groups().create(name=f"{name}/{len(rows(name))} {what}")


def once(name, error):
    if name not in asked:
        asked.add(name)
        raise error


def throw(error):
    raise error


def swallow(_task, name):
    with suppress(IntegrityError):
        groups().create(name=f"{name}/0 row")


def step(name, what, then=lambda: None):
    current_claim().step(what, lambda: write(name, what) or then())


def fall_back(_task, name):
    try:
        step(name, "card", partial(once, f"{name} card", KeyError))
    except KeyError:
        step(name, "invoice")
    once(name, ConnectionError)


def give_up_and_retry(_task, name):
    try:
        step(name, "card", partial(once, name, ConnectionError))
    except ConnectionError:
        step(name, "note")
        raise


ENDINGS = {
    "returns": lambda *_: None,
    "fails": lambda *_: throw(KeyError),
    "ignores": lambda *_: throw(Ignore),
    "refuses": lambda *_: throw(Refused("no", "No.")),
    "retries": lambda _, name: once(name, ConnectionError),
    "gives_up": lambda *_: throw(ConnectionError),
    "reads": lambda _, name: write(name, len(cached_rows(name))),
    "swallows": swallow,
    "rolls_back": lambda *_: transaction.set_rollback(True),
    "waits": lambda _, name: once(name, NotReady(0.01)),
}
STEPS = {
    "fails": lambda _, name: step(name, "one", partial(throw, KeyError)),
    "retries": lambda _, name: (step(name, "one"), once(name, ConnectionError), step(name, "two")),
    "falls_back": fall_back,
    "raises_again": give_up_and_retry,
    "repeats_name": lambda _, name: (step(name, "one"), step(name, "one")),
    "nests": lambda _, name: step(name, "one", partial(step, name, "two")),
    "changes_arguments": lambda task, _: task.retry(args=["other"]),
}
INVALIDATES = {"invalidates": [cached_rows.on(name="{name}")]}
TABLE = {
    **{f"atomic.{n}": (then, {"atomic": True, **INVALIDATES}) for n, then in ENDINGS.items()},
    **{
        f"plain.{n}": (ENDINGS[n], INVALIDATES)
        for n in ENDINGS
        if n not in ("reads", "swallows", "rolls_back")
    },
    **{f"steps.{n}": (then, {"steps": True, **INVALIDATES}) for n, then in STEPS.items()},
    "retry_failed_steps": (fall_back, {"steps": True, "retry_failed_steps": True}),
    "retries_refusal": (lambda task, _: task.retry(exc=Refused("no", "No.")), {}),
    "forgets": (ENDINGS["returns"], {}),
    "unique": (ENDINGS["returns"], {"unique": "{name}"}),
}


class Noting(Task):
    autoretry_for, default_retry_delay, max_retries = (ConnectionError,), 0, 1

    def on_failure(self, error, *_):
        write(self.name, type(error).__name__)


def work(self, name):
    write(name)
    TABLE[name][0](self, name)


for name, (_, options) in TABLE.items():
    app.task(name=name, bind=True, base=Noting, sekali=options)(work)


def observe(way, name):
    cached_rows(name)
    catching = warnings.catch_warnings(record=True, action="always", category=RuntimeWarning)
    with catching as warned, transaction.atomic():
        results = [app.tasks[name].delay(name) for _ in range(2 if name == "unique" else 1)]
    if way == "drain":
        testing.drain(skip_waits=True, raise_errors=False)
    elif way == "worker":
        with suppress(OperationFailed):
            Handle(results[0].id).wait()
    return {"rows": rows(name), "cached": cached_rows(name), "warned": bool(warned)}


def main(way):
    django.setup()
    app.conf.task_always_eager = way == "eager"

    class Table(unittest.TestCase if way == "worker" else TestCase):
        def test(self):
            with Path(f"{way}.json").open("w") as file:
                json.dump({name: observe(way, name) for name in TABLE}, file)

    assert unittest.TextTestRunner().run(unittest.TestSuite([Table("test")])).wasSuccessful()
