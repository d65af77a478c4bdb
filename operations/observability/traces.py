"""Traces: how long requests, attempts and calls of other services take.

Spans go to Sentry and OpenTelemetry if the project has set up their SDKs. Neither is imported or
initialized otherwise. An error in either never reaches the work that is recorded.

The trace of a request may begin at the client (``traceparent``, W3C Trace Context). An operation
stores its place in that trace. Each attempt has a trace of its own with a link to that place: the
attempt may come hours later, and a trace of hours shows nothing.
"""

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from functools import cache
from importlib import import_module
from types import ModuleType
from typing import Any, Literal

from operations.observability.redaction import redact_value
from sekali.reporting import Guard


@dataclass
class Span:
    """One piece of work.

    :param name: may be changed until the end
    :param traceparent: the caller's place in its trace, and from the start on that of this span;
        empty if there is none
    :param link: the place in another trace of what has caused this work
    :param fields: ids and results; may be added until the end
    :param queue: an attempt's queue
    :param error: the type of the error, if the work has failed; may be set until the end
    """

    type: Literal["request", "attempt", "call"]
    name: str
    traceparent: str = ""
    link: str = ""
    fields: dict[str, object] = field(default_factory=dict)
    queue: str = ""
    error: str = ""

    def attributes(self) -> dict[str, Any]:
        """The fields without secrets, and what OpenTelemetry's conventions ask for."""
        named = {**redact_value(self.fields), "error.type": self.error or None}
        if self.type == "attempt":
            named |= {
                "messaging.system": "sekali",
                "messaging.operation.type": "process",
                "messaging.operation.name": "process",
                "messaging.destination.name": self.queue or None,
                "messaging.message.id": self.fields.get("operation_id"),
            }
        return {name: value for name, value in named.items() if value is not None}


_SENTRY, _OPEN_TELEMETRY = "sentry_sdk", "opentelemetry.trace"
#: The module that records spans, by the SDK that it needs.
_RECORDERS = {_SENTRY: "sentry", _OPEN_TELEMETRY: "open_telemetry"}


@cache
def _recorder(sdk: str) -> ModuleType:
    return import_module(f"{__package__}.{_RECORDERS[sdk]}")


def _is_active(sdk: str) -> bool:
    if sdk in sys.modules:
        with Guard(sdk):
            return bool(_recorder(sdk).is_active())
    return False


def current_traceparent() -> str:
    """The position in the current OpenTelemetry trace, for an operation to link to; or empty."""
    if _OPEN_TELEMETRY in sys.modules:
        with Guard(_OPEN_TELEMETRY):
            return str(_recorder(_OPEN_TELEMETRY).traceparent())
    return ""


@contextmanager
def recorded(span: Span) -> Iterator[Span]:
    """Record the block as this span."""
    with _in_each_sdk(lambda recorder: recorder.record(span)):
        try:
            yield span
        except Exception as error:
            span.error = type(error).__qualname__
            raise


def unrecorded() -> AbstractContextManager[None]:
    """For a loop that polls: the project's integrations would begin a trace for each query."""
    return _in_each_sdk(lambda recorder: recorder.leave_out())


@contextmanager
def recorded_again() -> Iterator[None]:
    """Inside :func:`unrecorded`, for the work that the loop has found."""
    with _in_each_sdk(lambda recorder: recorder.take_in()):
        yield


@contextmanager
def _in_each_sdk(block: Callable[[ModuleType], AbstractContextManager[None]]) -> Iterator[None]:
    begun: list[tuple[str, AbstractContextManager[None]]] = []
    try:
        for sdk in filter(_is_active, _RECORDERS):
            with Guard(sdk):
                recording = block(_recorder(sdk))
                recording.__enter__()
                begun.append((sdk, recording))
        yield
    finally:
        # The SDKs never see the exception: they cannot replace it, or send its text unredacted.
        for sdk, recording in reversed(begun):
            with Guard(sdk):
                recording.__exit__(None, None, None)


def report(record: logging.LogRecord) -> None:
    """Send a logged exception to Sentry."""
    if _is_active(_SENTRY):
        with Guard(_SENTRY):
            _recorder(_SENTRY).report(record)


def trace_id(traceparent: str) -> str:
    """The id of the trace, which all its spans and log lines share."""
    return traceparent[3:35]


def flush() -> None:
    """Send what is left, since this process is about to end."""
    for sdk in filter(_is_active, _RECORDERS):
        with Guard(sdk):
            _recorder(sdk).flush()
