"""Records spans with the project's OpenTelemetry tracer provider."""

from collections.abc import Iterator
from contextlib import contextmanager

from opentelemetry import trace
from opentelemetry.trace import SpanKind
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from operations.observability.traces import Span

_KINDS = {"request": SpanKind.SERVER, "attempt": SpanKind.CONSUMER, "call": SpanKind.CLIENT}
_propagator = TraceContextTextMapPropagator()
_tracer = trace.get_tracer("sekali")
#: The parent span under which nothing is traced, since the usual samplers follow the parent.
_UNSAMPLED = trace.NonRecordingSpan(trace.SpanContext(trace_id=1, span_id=1, is_remote=False))


def is_active() -> bool:
    unset = trace.ProxyTracerProvider | trace.NoOpTracerProvider
    return not isinstance(trace.get_tracer_provider(), unset)


def traceparent() -> str:
    headers: dict[str, str] = {}
    if trace.get_current_span() not in (trace.INVALID_SPAN, _UNSAMPLED):
        _propagator.inject(headers)
    return headers.get("traceparent", "")


@contextmanager
def record(span: Span) -> Iterator[None]:
    # Nest under the current span if there is one, as the project's instrumentation of Django or
    # Celery may have begun the trace.
    is_nested = trace.get_current_span().get_span_context().is_valid
    cause = trace.get_current_span(_propagator.extract({"traceparent": span.link}))
    with _tracer.start_as_current_span(
        span.name,
        context=None if is_nested else _propagator.extract({"traceparent": span.traceparent}),
        kind=SpanKind.INTERNAL if is_nested and span.type == "request" else _KINDS[span.type],
        links=[trace.Link(cause.get_span_context())] if span.link else [],
    ) as recorded:
        span.traceparent = traceparent()
        yield
        recorded.update_name(span.name)
        recorded.set_attributes(span.attributes())
        if span.error:
            recorded.set_status(trace.Status(trace.StatusCode.ERROR, span.error))


@contextmanager
def leave_out() -> Iterator[None]:
    with trace.use_span(_UNSAMPLED):
        yield


@contextmanager
def take_in() -> Iterator[None]:
    with trace.use_span(trace.INVALID_SPAN):
        yield


def flush() -> None:
    if force_flush := getattr(trace.get_tracer_provider(), "force_flush", None):
        force_flush(2_000)
