"""Lets a prefork worker reconnect to its broker after its children have died.

Celery knows a child by its file descriptors, whose numbers are reused. That causes two faults,
which show when the worker reconnects and watches each descriptor again.
"""

from functools import cache
from typing import Any

from celery.concurrency.asynpool import AsynPool


@cache
def install() -> None:
    track, destroy = AsynPool._track_child_process, AsynPool.destroy_queues

    def track_unless_dropped(pool: Any, child: Any, loop: Any) -> None:
        """Skip a child that Celery has stopped watching, or every reconnection would fail.

        Celery can take the end of one child for the end of a new one. The pool's timer still
        notices when the new child dies.
        """
        if getattr(child, "_sentinel_poll", "not watched yet") is not None:
            track(pool, child, loop)

    def forget_and_destroy(pool: Any, queues: Any, child: Any) -> Any:
        """Forget the result pipe of a child that has died while it was being given a task.

        Celery closes the pipe but keeps its number, and would later read results from whatever has
        that number. If that is another child's pipe of tasks, the main process waits for ever.
        """
        if pool._fileno_to_outq.get(child.outqR_fd) is child:
            del pool._fileno_to_outq[child.outqR_fd]
        return destroy(pool, queues, child)

    AsynPool._track_child_process = track_unless_dropped
    AsynPool.destroy_queues = forget_and_destroy
