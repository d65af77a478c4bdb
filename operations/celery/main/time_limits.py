"""Keeps the prefork pool from timing out a task that has already returned.

Celery's event loop fires its timers before it reads the children's results. If the loop has stood
still, as while it reconnects to the broker or waits for the database, a time limit may be overdue
although the task's result has long been waiting.
"""

import inspect
import select
from collections.abc import Callable
from functools import cache
from typing import Any

from celery.concurrency.asynpool import AsynPool

from operations.celery.caller import hooks

#: Seconds for which a time limit is postponed, so that the loop can read the child's output.
_INTERVAL = 0.1


@cache
def install() -> None:
    """Wrap the pool's timers. They need ``pool_forks``, which keeps the pool's loop."""
    for name in ("_on_soft_timeout", "_on_hard_timeout"):
        hooks.wrap(AsynPool, name, _enforce_after_reading)


def _enforce_after_reading(enforce: Callable[[], None], pool: Any, args: Any, options: Any) -> None:
    if _has_unread_output(pool, args[0]):
        pool.sekali_loop.call_later(_INTERVAL, _enforce_after_reading, enforce, pool, args, options)
    else:
        enforce()


def _has_unread_output(pool: Any, job: int) -> bool:
    child = getattr(pool._cache.get(job), "_write_to", None)
    # The loop stops reading the pipe of a child that is gone.
    if child is None or not (reader := pool.sekali_loop.readers.get(child.outqR_fd)):
        return False
    # A generator is reading a long result, so the pipe may be empty for a moment.
    if inspect.isgenerator(reader[0]):
        return True
    pipe = select.poll()
    pipe.register(child.outqR_fd, select.POLLIN)
    return any(event & select.POLLIN for _, event in pipe.poll(0))
