"""Lets a prefork worker reconnect to its broker after several children have died together.

Celery can take the end of one child for the end of a new child with the same file descriptor, and
stops watching the new child. Every later reconnection would then fail. The pool's timer still
notices when that child dies.
"""

from functools import cache
from typing import Any

from celery.concurrency.asynpool import AsynPool


@cache
def install() -> None:
    track = AsynPool._track_child_process

    def track_unless_dropped(pool: Any, child: Any, loop: Any) -> None:
        if getattr(child, "_sentinel_poll", "not watched yet") is not None:
            track(pool, child, loop)

    AsynPool._track_child_process = track_unless_dropped
