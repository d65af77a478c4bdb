"""Logs each ``delay()`` that a rollback drops, because plain Celery would have sent it."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from locks.transactions import commit_hooks
from operations.observability import logs

log = logs.get_logger(__name__)

_REASON = (
    "The caller's transaction is rolled back, so the task will not run. To send it anyway, give "
    "it sekali={'transactional': False}. If this is intended, call it with delay_on_commit()."
)


class WatchedHook:
    """An ``on_commit`` hook that learns of the rollback at which Django discards it."""

    def __call__(self) -> None:
        """Do nothing, since the transaction has committed."""

    def rolled_back(self) -> None:
        raise NotImplementedError


@contextmanager
def telling_hooks(db: Any) -> Iterator[None]:
    """Tell each :class:`WatchedHook` that the rollback in this block discards.

    A rollback that raises tells none, because it may follow a commit whose response was lost.
    """
    before = commit_hooks(db)  # Django replaces this list
    yield
    remaining = commit_hooks(db)
    # An import may roll back a savepoint for each bad row, so only the end of the list is read.
    # That includes a few remaining hooks if the savepoint has moved some of its own to the front.
    last = before[len(remaining) :]
    spared = {id(hook) for _, hook, _ in remaining[-len(last) :]} if last else ()
    for _, hook, _ in last:
        if isinstance(hook, WatchedHook) and id(hook) not in spared:
            hook.rolled_back()


def report(name: str, task_id: str) -> None:
    log.warning("task_rolled_back", extra={"task": name, "task_id": task_id, "reason": _REASON})
