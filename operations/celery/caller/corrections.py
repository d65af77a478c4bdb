"""Keeps the row of a ``delay_on_commit()`` in step with arguments that change before the commit.

Celery reads the arguments only after the commit, so a list may still be filled. Sekali has stored
the call by then.
"""

from collections.abc import Callable
from functools import partial

from kombu import serialization
from kombu.exceptions import EncodeError

from operations.celery.caller import database, inserting
from operations.celery.caller.call import OutgoingCall
from operations.celery.calls.message import arguments_in
from operations.celery.tasks import declaration
from operations.database import DatabaseUnavailable
from operations.observability import logs
from operations.states import plain_calls

log = logs.get_logger(__name__)

#: The errors for arguments that make no call.
BAD_ARGUMENTS = (EncodeError, TypeError, ValueError)


def correct(call: OutgoingCall) -> None:
    """Read the arguments again. If they make no call any more, delete its row and raise."""
    if not call.kept.on_commit:
        return

    def warn(error: DatabaseUnavailable) -> None:
        log.warning("task_not_corrected", extra={"task": call.task.name, "reason": str(error)})

    def write(statement: Callable[[], object]) -> None:
        database.write(call.task.app, statement, in_outage=warn)

    try:
        if _read_again(call):
            write(partial(inserting.update, call))
    except BAD_ARGUMENTS:
        write(partial(plain_calls.withdraw, [call.id]))
        raise


def _read_again(call: OutgoingCall) -> bool:
    """Rebuild the message from the current arguments, and return whether it has changed."""
    kept = call.kept
    assert kept.message is not None
    assert kept.on_commit is not None
    body, options = kept.message
    # The body has the caller's own objects, unless they were empty.
    args, kwargs = (
        given if given and not taken else taken
        for taken, given in zip(arguments_in(body), kept.on_commit, strict=True)
    )
    is_protocol_1 = isinstance(body, dict)
    body = body | {"args": args, "kwargs": kwargs} if is_protocol_1 else (args, kwargs, *body[2:])
    if serialization.dumps(body, options["serializer"])[2] == call.message.body:
        return False
    message = call.message.with_body(kept.app, body, options)
    if message.body == call.message.body:  # that of protocol 1 is converted
        return False
    call.named, call.message = declaration.named_arguments(call.task, args, kwargs), message
    for event, _ in kept.events:
        event.update({name: message.headers.get(f"{name}repr") for name in ("args", "kwargs")})
    return True
