"""Finds out why no worker could handle a message in the broker's dead letter queue.

The diagnosis uses the message alone. A worker's note on the message is ignored, because not every
broker keeps such notes.
"""

import json
import uuid
from dataclasses import dataclass
from typing import Any

from operations.broker import DeadMessage
from operations.kinds import UnknownKind, is_kind_name, registry
from sekali.conf import conf


@dataclass(frozen=True)
class Diagnosis:
    """What is wrong with a message.

    :param task: the task that the message names, or empty
    :param operation: the id of a call, if the message is well-formed and names one
    """

    error_type: str
    detail: str
    task: str = ""
    operation: uuid.UUID | None = None


def diagnose(message: DeadMessage) -> Diagnosis:  # noqa: C901  (a list of cases)
    """Return the first error in a message. The database is not asked."""
    task = message.headers.get("task")
    name = task if isinstance(task, str) else ""
    size = len(message.body)
    if size > conf.SEKALI_MESSAGE_LIMIT:
        return Diagnosis("MessageTooLarge", f"The body has {size} bytes.", name)
    if not message.headers:
        return Diagnosis("NoTask", "This is not a Celery task message.")
    if not name:
        return Diagnosis("NoTask", "The headers name no task.")
    if not isinstance(message.headers.get("id"), str):
        return Diagnosis("NoTaskId", "The headers have no id.", name)
    content_type = message.properties.get("content_type", message.properties.get("content-type"))
    if content_type != "application/json":
        return Diagnosis("ContentRefused", f"The content type is {content_type!r}.", name)
    try:
        body: Any = json.loads(message.body)
    except (ValueError, RecursionError) as error:
        return Diagnosis("UnreadableBody", f"The body is not JSON: {error}", name)
    if not (isinstance(body, list) and len(body) == 3 and isinstance(body[0], list)):
        return Diagnosis("NotATaskBody", "The body is not [args, kwargs, embed].", name)
    is_known = _is_known(name)
    unknown_task = f"No worker of this version has the task {name!r}."
    try:
        (text,) = body[0]
        operation = uuid.UUID(text)
    except (ValueError, TypeError, AttributeError):
        if is_known:
            detail = "The arguments are not the id of an operation."
            return Diagnosis("BadArguments", detail, name)
        return Diagnosis("UnknownTask", unknown_task, name)
    if is_known:
        detail = f"There is no operation of kind {name!r} with this id."
        return Diagnosis("NoSuchOperation", detail, name, operation)
    return Diagnosis("UnknownTask", unknown_task, name, operation if is_kind_name(name) else None)


def _is_known(kind: str) -> bool:
    try:
        registry.get(kind)
    except UnknownKind:
        return False
    return True
