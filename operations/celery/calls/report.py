"""The *report* of a task's success: the result, links and chord count that are still to be sent.

``child.reporting`` makes a report if the broker or the result backend is unavailable, and
``dispatcher.successes`` delivers it later. This module also decides which errors mean such an
outage.
"""

import base64
import json
import re
import socket
import ssl
from dataclasses import dataclass, field, fields
from datetime import timedelta
from typing import Any, Self

from django import db
from kombu import serialization
from kombu.exceptions import EncodeError, OperationalError
from kombu.utils.encoding import ensure_bytes

from operations.celery.calls import refusals
from operations.formats.stored_call import Payload, StoredCall
from operations.observability.redaction import redact
from operations.observability.stored_text import MESSAGE_LIMIT, storable, text_of
from sekali import lazy
from sekali.error_causes import causes_of

_OUTAGES = OSError, OperationalError, db.OperationalError, db.InterfaceError
_OF_SOCKETS = ConnectionError, TimeoutError, socket.gaierror, ssl.SSLError
_OUTAGES_OF_REDIS = "ConnectionError", "TimeoutError"
#: Matches the command that redis-py quotes in a pipeline's error. The quote is removed because it
#: contains the task's return value.
_QUOTED_COMMAND = re.compile(r"Command # \d+ \(.*\) of pipeline caused error: ")


@dataclass
class Report:
    """What remains to be sent after a task has succeeded.

    A report is stored as JSON. The project's values are in Base64, as its serializers wrote them.
    """

    #: The payload of the attempt, which the call's row no longer has.
    call: Payload
    hostname: str
    #: The middleware's context, the scope and the canvas id, which the links inherit.
    captured: dict[str, Any] | None
    scope: str
    canvas: str | None
    #: The counters from which the links' idempotency keys are made; see
    #: ``causes.key_of_follow_up()``.
    replays: int
    retries: int | None
    follow_ups: dict[str, int]
    #: ``links`` has the encoded signature and options of each link that is still to be sent.
    #: ``argument`` is the task's encoded return value, which each link receives.
    links: list[str] = field(default_factory=list)
    argument: str | None = None
    #: The task's return value in the result backend's format. None if the backend doesn't need it.
    result: str | None = None
    stores_result: bool = False
    #: The encoded body of the chord whose header has this call. It is set only if the result
    #: backend has yet to count the call as finished.
    chord: str | None = None
    #: ``AsyncResult.as_tuple()`` of each call that the task has made.
    children: list[Any] = field(default_factory=list)
    #: Marks the stored values as Base64, so that ``erase_user --text`` decodes and searches them.
    encoding: str = "base64"

    @classmethod
    def read(cls, text: str) -> Self:
        stored = json.loads(text)
        return cls(**{each.name: stored[each.name] for each in fields(cls) if each.name in stored})

    def text(self) -> str:
        return json.dumps(vars(self))


def encode(task: Any, call: Payload, data: Any) -> str:
    """Return data in Base64, serialized like the call's message, in which the links have arrived.

    :raises kombu.exceptions.EncodeError: the serializer does not know a type
    """
    return _as_text(serialization.dumps(data, _serializer(task, call))[2])


def decode(task: Any, call: Payload, text: str) -> Any:
    content_type, encoding, _ = serialization.dumps([], _serializer(task, call))
    accept = serialization.prepare_accept_content(task.app.conf.accept_content)
    if "json" in content_type:
        accept = [content_type]
    return serialization.loads(base64.b64decode(text), content_type, encoding, accept=accept)


def encode_result(backend: Any, value: Any) -> str:
    """Return a task's return value in Base64, serialized by the result backend.

    :raises kombu.exceptions.EncodeError: the backend would reject the value
    """
    return _as_text(backend.encode([backend.prepare_value(value)]))


def decode_result(backend: Any, text: str) -> Any:
    return backend.decode(base64.b64decode(text))[0]


def _serializer(task: Any, call: Payload) -> str:
    format = StoredCall(call).format
    return str(serialization.registry.type_to_name[format[0]] if format else task.serializer)


def _as_text(encoded: str | bytes) -> str:
    return base64.b64encode(ensure_bytes(encoded)).decode()


def lifetime_of_results(task: Any) -> float | None:
    """Return ``result_expires`` in seconds, or None if results never expire."""
    kept = task.app.conf.result_expires
    return float(kept.total_seconds() if isinstance(kept, timedelta) else kept or 0) or None


def reason_of(error: BaseException) -> str:
    """Return the error as one redacted line, to tell operators why a success isn't sent yet."""
    text = " ".join(f"{type(error).__name__}: {text_of(error)}".split())
    return storable(redact(_QUOTED_COMMAND.sub("", text), MESSAGE_LIMIT))


def is_unreachable(backend: Any, error: Any) -> bool:
    """Return whether the error means that the backend or broker is down, or rejects all writes.

    Celery and kombu raise errors of their own for some outages, so the causes count too.
    """
    if refusals.is_permanent(error):
        return False
    for each in causes_of(error):
        if isinstance(each, EncodeError):
            return False
        if _may_be_outage(each) and (
            isinstance(each, _OUTAGES) or _is_outage_of_backend(backend, each)
        ):
            return True
    return False


def _may_be_outage(error: BaseException) -> bool:
    """Return False for errors that Celery lists as outages, but the project's own code raises too.

    Examples are the ``KeyError`` of a bug, a missing file, and the errors of ``requests``.
    """
    if isinstance(error, OSError):
        return type(error) is OSError or isinstance(error, _OF_SOCKETS)
    return not isinstance(error, KeyError)


def _is_outage_of_backend(backend: Any, error: BaseException) -> bool:
    if any(lazy.is_instance(error, f"redis.exceptions:{name}") for name in _OUTAGES_OF_REDIS):
        return True
    if lazy.is_instance(error, "redis.exceptions:ResponseError"):
        return refusals.refuses_writes(error)
    return bool(backend.exception_safe_to_retry(error))
