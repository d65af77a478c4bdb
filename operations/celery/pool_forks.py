"""Keeps Celery's event loop running while a new child waits for the ``fork_gate``.

The loop also reads results and enforces time limits. After standing still, it would report a task
as timed out whose result has been waiting. So the pool only asks the gate, and tries again soon.
"""

from functools import cache
from typing import Any

import billiard
from celery.concurrency.asynpool import AsynPool

from sekali import fork_gate

#: Seconds between two tries.
_INTERVAL = 0.01


@cache
def install() -> None:
    """Install the gate, and make prefork pools postpone the children that would wait at it."""
    fork_gate.install()
    register, repopulate = AsynPool.register_with_event_loop, AsynPool._repopulate_pool

    def register_and_keep(pool: Any, loop: Any) -> None:
        pool.sekali_loop = loop  # kombu's ``get_event_loop()`` returns None after a reconnection
        register(pool, loop)

    def repopulate_or_postpone(pool: Any, exit_codes: list[int]) -> None:
        fork = fork_gate.PlannedFork()
        if postponed := vars(pool).pop("sekali_postponed", None):
            fork, earlier_codes, timer = postponed
            exit_codes = earlier_codes + exit_codes  # by which the pool limits its restarts
            timer.cancel()
        will_fork = len(pool._pool) < pool._processes and billiard.get_start_method() == "fork"
        if not (will_fork and (loop := vars(pool).get("sekali_loop"))):
            repopulate(pool, exit_codes)
        elif not fork.try_now(lambda: repopulate(pool, exit_codes)):
            pool.sekali_postponed = fork, exit_codes, loop.call_later(_INTERVAL, pool.maintain_pool)

    AsynPool.register_with_event_loop = register_and_keep
    AsynPool._repopulate_pool = repopulate_or_postpone
