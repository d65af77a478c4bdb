"""Stops a running attempt through Celery's remote control, on behalf of an operator."""

from collections.abc import Callable
from functools import partial
from pkgutil import resolve_name
from typing import Any

from django.db import transaction

from operations.celery.calls import connections
from operations.celery.operators.describing import Call
from operations.celery.tasks import declaration, selection
from operations.choices import State
from operations.controls import workers
from operations.controls.audit import Author
from operations.kinds import registry
from operations.models import Node, Operation
from operations.observability.redaction import redact
from operations.selection import interventions
from sekali.conf import conf

#: Seconds to wait for the worker's reply.
REPLY_TIME = 5
#: Celery's pools that have no means to stop a task.
_UNSTOPPABLE = ("solo", "thread", "threads")
#: Kombu's transports that have no broadcasts by default.
_WITHOUT_CONTROL = ("sqs",)


def worker_of(operation: Operation) -> str:
    """Celery's name for the worker that holds its claim."""
    return operation.claimed_by.partition("/")[0]


def obstacle(operation: Operation, *, ask_worker: bool = False) -> str:
    """Why it cannot be terminated, and what would stop it; empty if it can.

    :param ask_worker: if this process has remote control switched off, the worker may still have it
    """
    if operation.state != State.RUNNING:
        return "It is not running."
    if (kind := registry.find(operation.kind)) is None:
        return "This version does not know its task."
    if kind.compensates:
        return "A compensation must run to its end."
    name = worker_of(operation)
    # The worker knows a batch, even of one item, by a message that may name any other item.
    if kind.batch:
        return (
            "Its handler takes batches, so that would stop other items too. Cancel it, so that it "
            f"is not retried, and wait for the time limit or restart {name}."
        )
    for worker in workers.running():
        is_celerys = worker.name == name and worker.role == Node.Role.CELERY_WORKER
        if is_celerys and worker.pool in _UNSTOPPABLE:
            return f"Celery's {worker.pool} pool cannot stop a task. Cancel it, and restart {name}."
    app, _ = _address(operation)
    with app.connection_for_write() as broker:
        has_control = broker.transport.driver_type not in _WITHOUT_CONTROL
    if not (has_control and app.conf.worker_enable_remote_control):
        return f"Its worker has no remote control. Cancel it, and restart {name}."
    if not (
        kind.runs_on_celery_worker
        or conf.WORKER_REMOTE_CONTROL
        or (ask_worker and _obeys(app, name))
    ):
        return (
            "That needs SEKALI_WORKER_REMOTE_CONTROL, which is off. "
            f"Cancel it, and wait for the time limit or restart {name}."
        )
    return ""


def _obeys(app: Any, name: str) -> bool:
    """Whether the worker accepts an order to revoke nothing."""
    try:
        return "ok" in _revoke(app, name, {"task_id": []})
    except Exception:  # noqa: BLE001  (each transport has its own)
        return False


def _revoke(app: Any, name: str, order: dict[str, Any]) -> dict[str, Any]:
    """Return the worker's reply, which is empty if none came in time."""
    with connections.new_producer(app) as producer:
        replies = app.control.broadcast(
            "revoke", order, [name], producer.connection, reply=True, timeout=REPLY_TIME
        )
    return next((reply[name] for reply in replies if name in reply), {})


def terminate(
    operation: Operation, author: Author, reason: str, tell: Callable[[bool, str], object]
) -> None:
    """Cancel it, so that it cannot run again, and have its worker stop it.

    :param tell: learns whether the worker has confirmed that, and gets a sentence about it. It is
        called after the commit, because the worker must be able to change the row
    :raises interventions.NotPossible: the text says why
    """
    if why := obstacle(operation, ask_worker=True):
        raise interventions.NotPossible(why)
    if not interventions.apply("terminate", [operation.pk], author, reason):
        raise interventions.NotPossible("It has just ended.")
    transaction.on_commit(partial(_ask_worker, operation, tell))


def _ask_worker(operation: Operation, tell: Callable[[bool, str], object]) -> None:
    (app, id), name = _address(operation), worker_of(operation)
    unsure = "It may still be running, but it will not start again."
    # A task can catch any other signal, and a blocked C call does not notice one.
    order = {"task_id": id, "terminate": True, "signal": "SIGKILL"}
    try:
        reply = _revoke(app, name, order)
    except Exception as error:  # noqa: BLE001  (each transport has its own)
        tell(False, f"The broker is not available ({redact(str(error))}). {unsure}")
        return
    if id in str(reply.get("ok")):
        tell(True, f"The worker {name} has terminated it.")
    else:
        tell(False, f"The worker {name} has not confirmed the termination. {unsure}")


def _address(operation: Operation) -> tuple[Any, str]:
    """The application whose worker runs it, and the id by which that worker knows it."""
    if registry.get(operation.kind).runs_on_celery_worker:
        return selection.app_of(declaration.tasks[operation.kind]), Call(operation).task_id
    # Importing it makes a second application, which a project with only tasks does not need.
    return resolve_name("sekali.celery:app"), str(operation.pk)
