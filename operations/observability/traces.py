"""Traces how long requests, attempts and calls to other services take.

Spans go to Sentry and OpenTelemetry if the project has set up their SDKs. Neither is imported or
initialized otherwise. An error in an SDK never reaches the work that is recorded.

The trace of a request may begin at the client (``traceparent``, W3C Trace Context). A call's row
stores the ``traceparent`` of its caller. Each attempt has a trace of its own, with a link to the
caller's span, because the attempt may come hours later and so long a trace would be unreadable.
"""

import logging
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import cache
from importlib import import_module
from types import ModuleType
from typing import Any, Literal

from operations.observability.redaction import redact_value
from sekali.reporting import Guard


@dataclass
class Span:
    """One traced piece of work. ``name``, ``fields`` and ``error`` may change until it ends.

    :param traceparent: identifies the parent span, if any. Once OpenTelemetry has started this
        span, the value identifies this span
    :param link: the ``traceparent`` of the span, in another trace, that has caused this work
    :param fields: ids and results
    :param queue: an attempt's queue
    :param error: the type of the error, if the work has failed
    """

    type: Literal["request", "attempt", "call"]
    name: str
    traceparent: str = ""
    link: str = ""
    fields: dict[str, object] = field(default_factory=dict)
    queue: str = ""
    error: str = ""

    def attributes(self) -> dict[str, Any]:
        """Return the fields without secrets, and OpenTelemetry's conventional attributes."""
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
#: Maps each tracing SDK to the module in this package that records spans with that SDK.
_RECORDERS = {_SENTRY: "sentry", _OPEN_TELEMETRY: "open_telemetry"}


@cache
def _recorder(sdk: str) -> ModuleType:
    return import_module(f"{__package__}.{_RECORDERS[sdk]}")


def _is_active(sdk: str) -> bool:
    if sdk in sys.modules:
        with Guard(sdk):
            return bool(_recorder(sdk).is_active())
    return False


def is_recording() -> bool:
    """Return whether the project has set up a tracing SDK. Without one, no span is recorded."""
    return any(map(_is_active, _RECORDERS))


def current_traceparent() -> str:
    """Return the ``traceparent`` of the current OpenTelemetry span, or an empty string.

    A new call stores the value, so that its attempts can link to that span.
    """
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
    """Return a context manager that turns tracing off, for a loop that polls.

    The project's integrations would otherwise begin a trace for each query.
    """
    return _in_each_sdk(lambda recorder: recorder.leave_out())


@contextmanager
def recorded_again() -> Iterator[None]:
    """Turn tracing on again inside :func:`unrecorded`, for work that the loop has found."""
    with _in_each_sdk(lambda recorder: recorder.take_in()):
        yield


def unreported(is_expected: Callable[[BaseException], bool]) -> AbstractContextManager[None]:
    """Return a context manager in which a Celery task's expected exceptions don't reach Sentry."""
    if not _is_active(_SENTRY):
        return nullcontext()
    return _in_each_sdk(lambda recorder: recorder.skip_errors(is_expected), [_SENTRY])


def hiding(find_values: Callable[[], list[Any]]) -> AbstractContextManager[None]:
    """Return a context manager in which Sentry's events lack these values, and any secret."""
    return _in_each_sdk(lambda recorder: recorder.hide(find_values), [_SENTRY])


def hide_messages() -> None:
    """Keep the messages that this worker holds out of Sentry's events."""
    _in_sentry(lambda sentry: sentry.hide_messages())


@contextmanager
def _in_each_sdk(
    block: Callable[[ModuleType], AbstractContextManager[None]], sdks: Iterable[str] = _RECORDERS
) -> Iterator[None]:
    begun: list[tuple[str, AbstractContextManager[None]]] = []
    try:
        for sdk in filter(_is_active, sdks):
            with Guard(sdk):
                recording = block(_recorder(sdk))
                recording.__enter__()
                begun.append((sdk, recording))
        yield
    finally:
        # Don't pass an exception to the SDKs, so that they can't replace it or send it unredacted.
        for sdk, recording in reversed(begun):
            with Guard(sdk):
                recording.__exit__(None, None, None)


def report(record: logging.LogRecord) -> None:
    """Send a logged exception to Sentry."""
    _in_sentry(lambda sentry: sentry.report(record))


def report_if_missed(error: BaseException) -> None:
    """Send the exception of a task's dead letter to Sentry, unless its integration has sent one.

    Sentry's Celery integration misses the error of a hook such as ``before_start()``, and a wait
    through ``retry()`` that has lasted too long.
    """
    _in_sentry(lambda sentry: sentry.report_if_missed(error))


def _in_sentry(action: Callable[[ModuleType], None]) -> None:
    if _is_active(_SENTRY):
        with Guard(_SENTRY):
            action(_recorder(_SENTRY))


os.register_at_fork(after_in_child=lambda: _in_sentry(lambda sentry: sentry.renew_transport()))


def trace_id(traceparent: str) -> str:
    """Return the trace's id in a ``traceparent``. All spans and log lines of a trace share it."""
    return traceparent[3:35]


def flush() -> None:
    """Make the SDKs send their buffered data, before this process ends."""
    for sdk in filter(_is_active, _RECORDERS):
        with Guard(sdk):
            _recorder(sdk).flush()
