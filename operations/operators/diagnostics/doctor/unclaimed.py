"""Finds Celery calls whose messages keep leaving their queue without a worker claiming the call.

Such calls stay pending until an operator acts.
"""

from collections.abc import Iterator

from operations.formats import celery_kinds
from operations.operators.diagnostics.doctor.finding import Calls, Finding
from operations.store.controls import workers
from operations.store.waiting import delivery, unknown_kinds


def check_unclaimed_calls() -> Iterator[Finding]:
    """Report each task and queue with such calls, and name the likely cause."""
    found = delivery.find_not_claimed()
    running = workers.running() if found else []
    for kind, queue, messages, is_unknown in found:
        task = celery_kinds.task_name(kind)
        if is_unknown:
            cause = "A worker on that queue does not have the task."
            action = unknown_kinds.REMEDY_FOR_TASKS
        elif any(worker.serves(workers.Role.CELERY_WORKER, queue or "") for worker in running):
            cause = (
                "Its workers may be busy with long tasks while they hold the messages. Otherwise "
                "another service reads that queue too, or the broker drops messages."
            )
            action = "Compare the queue's consumers in the broker with those in manage.py doctor."
        else:
            cause = (
                "No worker of this database is on that queue, so the calls are not sent again. "
                "Probably its workers cannot reach the database, have another one, or lack "
                "make_durable()."
            )
            action = (
                "Read the log of those workers. If another service runs the task, use "
                f"make_durable(app, exclude=[{task!r}]), and cancel the calls that it has run."
            )
        yield Finding(
            f"Calls of {task} have left the queue {queue} "
            f"{messages:,} times without being claimed. {cause}",
            action,
            "unclaimed-calls",
            subject=f"{kind} {queue}",
            tasks=(kind,),
            calls=Calls("pending", kind, queue or ""),
            facts=(f"unknown {kind}",) if is_unknown else (),
        )
