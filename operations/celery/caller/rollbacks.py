"""Logs each ``delay()`` that a rollback drops, because plain Celery would have sent it."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from locks.transactions import commit_hooks, is_in_test_case
from operations.celery.caller.call import OutgoingCall
from operations.observability import logs

log = logs.get_logger(__name__)

_REASON = (
    "The caller's transaction is rolled back, so the task will not run. To send it anyway, give "
    "it sekali={'transactional': False}. If this is intended, call it with delay_on_commit()."
)


@dataclass(eq=False)
class _Watched:
    """An ``on_commit`` hook that names calls. Django discards it when their rows roll back."""

    #: The name and the task id of each call.
    calls: list[tuple[str, str]]

    def __call__(self) -> None:
        """Do nothing, since the calls have committed."""


def watch(db: Any, calls: Sequence[OutgoingCall]) -> None:
    """Note calls that were stored in an ``atomic()`` block. A test case always rolls back."""
    named = [(call.task.name, call.task_id) for call in calls if call.is_plain_delay]
    if named and not is_in_test_case(db):
        db.on_commit(_Watched(named))


@contextmanager
def logging_dropped(db: Any) -> Iterator[None]:
    """Log the calls that the rollback in this block drops.

    A rollback that raises logs nothing, because it may follow a commit whose response was lost.
    """
    before = _watched(db)
    yield
    remaining = set(_watched(db))
    for hook in before:
        if hook not in remaining:
            for name, task_id in hook.calls:
                report(name, task_id)


def _watched(db: Any) -> list[_Watched]:
    return [hook for _, hook, _ in commit_hooks(db) if isinstance(hook, _Watched)]


def report(name: str, task_id: str) -> None:
    log.warning("task_rolled_back", extra={"task": name, "task_id": task_id, "reason": _REASON})
