"""The same code in Celery tasks."""

from types import SimpleNamespace

from celery import shared_task

from operations import operation
from operations.celery import DurableTask
from operations.database import fetch_one
from sekali.task_ids import operation_id_of
from tests.operations.worker.ordinary import operations as ordinary

SHOW = "SELECT current_setting('statement_timeout') AS timeout"
DURABLE = {"base": DurableTask, "bind": True}
ATOMIC = {**DURABLE, "sekali": {"atomic": True}}


def as_claim(task):
    return SimpleNamespace(id=operation_id_of(task.request.id), epoch=0)


@shared_task(**DURABLE)
def locking(task):
    ordinary.lock_around_queries(as_claim(task))


@shared_task(**ATOMIC)
def hooked(task):
    ordinary.add_hook(as_claim(task))


@shared_task(**ATOMIC, soft_time_limit=1)
def late(task):
    ordinary.write(claim := as_claim(task), "before")
    ordinary.catch_the_limit(claim, "long query")


@shared_task(**DURABLE)
def unlimited(task):
    """``delay()`` is one of Sekali's statements."""
    for timeout in (ordinary.select(SHOW), fetch_one(SHOW, {})["timeout"]):
        ordinary.write(as_claim(task), timeout)


@operation("ordinary.delaying")
def delaying(name: str, calls: int) -> dict:
    ids = [globals()[name].delay().id for _ in range(calls)]
    return {"ids": ids, "timeout": ordinary.select(SHOW)}
