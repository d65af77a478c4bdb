"""Sentry and OpenTelemetry as a project sets them up, with their default integrations."""

import json
import subprocess
import sys

import pytest

from deploy.local import TREE

pytestmark = pytest.mark.slow

# In a process of its own, since both SDKs change global state for good.
HOST = """
import json, sys, django
django.setup()
from django.test import Client
assert Client().get("/api/v1/operations").status_code == 401
assert not {"sentry_sdk", "opentelemetry.sdk.trace"} & sys.modules.keys()

import sentry_sdk
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider, export
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from operations.observability import logs, redaction, traces

events, spans = [], InMemorySpanExporter()

class Transport(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        events.extend(filter(None, [envelope.get_event()]))

sentry_sdk.init(
    "http://unused@sentry.invalid/1",
    transport=Transport,
    before_send=lambda event, _: event | {"release": "host"},
)
sentry_sdk.set_tag("team", "shop")
trace.set_tracer_provider(TracerProvider())
trace.get_tracer_provider().add_span_processor(export.SimpleSpanProcessor(spans))

def fail(name):
    try:
        raise ValueError(name)
    except ValueError:
        logs.get_logger("shop").exception("failed")

with trace.get_tracer("shop").start_as_current_span("view"):
    Client().get("/api/v1/operations")
    link = traces.current_traceparent()
span = traces.Span("attempt", "shop.job", link=link)
with logs.context(operation_id="7"), redaction.hiding(["Alice"]), traces.recorded(span):
    fail("Alice")
with traces.recorded(traces.Span("request", "a page of the host")):
    fail("Alice")
with traces.unrecorded(), trace.get_tracer("shop").start_as_current_span("a query of a poll"):
    pass
with traces.unrecorded():
    assert traces.current_traceparent() == ""
print(json.dumps([events, [json.loads(span.to_json()) for span in spans.get_finished_spans()]]))
"""


@pytest.fixture(scope="module")
def sent():
    done = subprocess.run(
        [sys.executable, "-c", HOST], cwd=TREE, stdout=subprocess.PIPE, check=True
    )
    return json.loads(done.stdout)


def test_only_errors_of_operations_are_tagged_grouped_and_redacted(sent):
    (ours, theirs), _ = sent
    assert ours["release"] == theirs["release"] == "host"
    assert ours["tags"] == {"team": "shop", "operation_id": "7"}
    assert ours["fingerprint"]
    assert "Alice" not in str(ours["exception"])
    assert theirs["tags"] == {"team": "shop"}
    assert "fingerprint" not in theirs
    assert theirs["exception"]["values"][0]["value"] == "Alice"


def test_spans_join_the_traces_of_the_host(sent):
    _, (request, view, attempt, _) = sent
    assert request["name"] == "GET api/v1/operations"
    assert request["parent_id"] == view["context"]["span_id"]
    assert attempt["links"][0]["context"]["span_id"] == view["context"]["span_id"]
    assert attempt["context"]["trace_id"] != view["context"]["trace_id"]


def test_a_poll_begins_no_trace(sent):
    assert "a query of a poll" not in [span["name"] for span in sent[1]]
