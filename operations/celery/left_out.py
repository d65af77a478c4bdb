"""Logs each call of a durable task that goes to Celery's workers, and so is not durable."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from celery import signals

from operations.observability import logs

log = logs.get_logger(__name__)

#: Celery's own tasks that call another one in a loop.
_LOOPS = {"celery.map": "map()", "celery.starmap": "starmap() or chunks()"}

_durable_names: set[str] = set()
_is_accounted_for: ContextVar[bool] = ContextVar("is_accounted_for", default=False)


def report(name: str, why: str) -> None:
    log.warning("task_left_to_celery", extra={"task": name, "reason": why})


def watch(name: str) -> None:
    """Notice this task's messages that are published without its ``apply_async()``."""
    if not _durable_names:
        signals.after_task_publish.connect(_on_publish)
    _durable_names.add(name)


@contextmanager
def accounted_for() -> Iterator[None]:
    """The message of this block is stored, or has been reported."""
    token = _is_accounted_for.set(True)
    try:
        yield
    finally:
        _is_accounted_for.reset(token)


def _on_publish(sender: str, body: Any, **_: Any) -> None:
    if _is_accounted_for.get():
        return
    name, through = sender, _LOOPS.get(sender, "send_task()")
    if sender in _LOOPS:
        kwargs = body["kwargs"] if isinstance(body, dict) else body[1]  # protocol 1 or 2
        name = kwargs["task"]["task"]
    if name in _durable_names:
        report(name, f"it is called through {through}")
