"""What operators can find out about one purchase: by logs, traces and Sentry."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from pytest_django import DjangoDbBlocker

from operations.definitions import registry
from operations.models import DeadLetter
from tests.lab.accepting import accept
from tests.lab.crash import Crash
from tests.lab.fixtures import use_database
from tests.lab.processes import Stack
from tests.lab.receiver import Receiver, receiver
from tests.lab.services import DATABASE, Lab
from tests.lab.waiting import wait_until
from tests.operations.api.client import new_client
from tests.operations.observability.samples import SECRETS
from tests.purchases.market import KIND, SKU, Market
from tests.sandbox.controls import SandboxControls

pytestmark = pytest.mark.slow

TRACE = "0af7651916cd43dd8448eb211c80319c"
PLACE = "b7ad6b7169203331"
#: Of the client, as a proxy tells it.
ADDRESS = "203.0.113.77"


@dataclass
class Story:
    """A purchase whose worker died once, and an operation that failed with secrets in its text.

    :param lines: the log of all processes
    """

    purchase: str
    failed: str
    signature: str
    error_type: str
    lines: list[dict[str, Any]]
    received: Receiver

    def events(self, **fields: str) -> list[str]:
        """The events of the platform with these fields. Any message may arrive twice."""
        own = ("operations", "purchases", "locks")
        return [
            line["event"]
            for line in self.lines
            if fields.items() <= line.items()
            and line["logger"].startswith(own)
            and line["event"] != "message_without_attempt"
        ]


@pytest.fixture(scope="module")
def story(lab: Lab, migrated_template: str, django_db_blocker: DjangoDbBlocker) -> Iterator[Story]:
    """Real processes make it once, for all tests of this module."""
    for server in lab.servers:
        server.start()
    for store in (lab.broker, lab.locks, lab.cache):
        store.flush()  # messages that earlier tests have left would become dead letters
    name = f"{DATABASE}_story"
    url = lab.postgres.create(name, migrated_template)
    more = {"LOG_LEVEL": "DEBUG", "SEKALI_PROXIES": "1"}
    with (
        receiver(lab.port()) as received,
        Stack(lab, url, name="story", env={**received.env, **more}) as stack,
        django_db_blocker.unblock(),
    ):
        use_database(name)
        yield _make(stack, received)
        use_database(DATABASE)


def _make(stack: Stack, received: Receiver) -> Story:
    crash = Crash(stack)
    stack.start()
    Market.opened(SandboxControls(stack.sandbox_url))
    # First, since the child that replaces a killed one is forked while Sentry's thread is sending.
    failed = str(
        accept("scripted.local", script=["tell"], extra="\n".join(text for text, _ in SECRETS))
    )
    accept("scripted.personal", label="Alice")
    wait_until(lambda: DeadLetter.objects.count() == 2)
    for text in (failed, "cannot be paid"):
        wait_until(lambda text=text: text in str(received.sentry_items("event")), every=0.2)
    crash.arm("purchase.answered")
    sent = {"X-Request-ID": "first", "traceparent": f"00-{TRACE}-{PLACE}-01"}
    with new_client(stack.api_url, "customer") as client:
        client.http.headers["X-Forwarded-For"] = ADDRESS
        path, body = "/api/v1/purchases", {"sku": SKU}
        purchase = client.post(path, body, key="order-1", headers=sent).json()["id"]
        client.post(path, body, key="order-1", headers={"X-Request-ID": "second"})
    crash.wait("purchase.answered")
    (worker,) = stack.workers
    wait_until(lambda: worker.events("attempt_finished", operation_id=purchase, outcome="done"))
    # Threads send them, which end with their processes.
    traced = {KIND, "payments", "scripted.local", "POST api/v1/purchases"}
    wait_until(lambda: traced <= {span.name for span in received.spans()}, every=0.2)
    wait_until(
        lambda: {KIND, "POST api/v1/purchases"} <= {s["name"] for s in received.sentry_spans()},
        every=0.2,
    )
    worker.terminate()
    stack.apis[0].terminate()
    return Story(
        purchase=purchase,
        failed=failed,
        signature=DeadLetter.objects.get(operation_id=failed).signature,
        error_type=DeadLetter.objects.get(operation_id=failed).error_type,
        lines=[line for process in stack.processes for line in process.log_lines()],
        received=received,
    )


WORK = ["operation_rescued", "attempt_finished"]


@pytest.mark.req("H2")
def test_a_purchase_is_found_by_its_operation_id(story: Story) -> None:
    """From the first request to its end, with everything in between."""
    found = story.events(operation_id=story.purchase)
    assert found == [*WORK, "request_finished", "request_finished"]


def test_a_purchase_is_found_by_its_request_id(story: Story) -> None:
    """Each of its lines has all ids, also those of other libraries."""
    assert story.events(request_id="first") == [*WORK, "request_finished"]
    lines = [line for line in story.lines if line.get("request_id") == "first"]
    ids = {
        "operation_id": story.purchase,
        "job_id": story.purchase,
        "idempotency_key": "order-1",
        "trace_id": TRACE,
    }
    in_attempts = [line for line in lines if "attempt" in line]
    assert "httpcore.connection" in {line["logger"] for line in in_attempts}
    for line in (*in_attempts, *(line for line in lines if line["event"] == "request_finished")):
        assert ids.items() <= line.items()


def test_the_trace_of_a_purchase_has_its_request_and_links_to_its_attempts(story: Story) -> None:
    """As OpenTelemetry gets it. An attempt may come hours later, so it has its own trace."""
    spans = {span.name: span for span in story.received.spans()}
    request = next(span for span in story.received.spans() if span.trace_id.hex() == TRACE)
    assert (request.name, request.parent_span_id.hex()) == ("POST api/v1/purchases", PLACE)
    attempt = spans["purchases.purchase"]
    assert attempt.trace_id != request.trace_id
    (link,) = attempt.links
    assert (link.trace_id, link.span_id) == (request.trace_id, request.span_id)
    call = spans["payments"]
    assert (call.trace_id, call.parent_span_id) == (attempt.trace_id, attempt.span_id)
    fields = {field.key: field.value.string_value for field in attempt.attributes}
    assert (fields["operation_id"], fields["outcome"]) == (story.purchase, "done")
    assert fields["messaging.message.id"] == story.purchase
    assert fields["messaging.operation.type"] == "process"
    assert fields["messaging.destination.name"] == registry.get(KIND).queue
    assert "error.type" not in fields
    assert attempt.status.code == attempt.status.STATUS_CODE_UNSET


def test_a_failed_attempt_has_the_error_status_and_type(story: Story) -> None:
    span = next(span for span in story.received.spans() if span.name == "scripted.local")
    fields = {field.key: field.value.string_value for field in span.attributes}
    assert span.status.code == span.status.STATUS_CODE_ERROR
    assert fields["error.type"] == span.status.message == story.error_type


def test_sentry_groups_errors_like_dead_letters_and_gets_no_secret(story: Story) -> None:
    """With the ids as tags."""
    errors = story.received.sentry_items("event")
    (error,) = (error for error in errors if error["tags"].get("operation_id") == story.failed)
    assert error["fingerprint"] == [story.signature]
    assert error["tags"]["request_id"] == "test"
    spans = story.received.sentry_spans()
    assert {"purchases.purchase", "POST api/v1/purchases"} <= {
        span["name"] for span in spans if span.get("operation_id") == story.purchase
    }
    assert not any("process.command_args" in span for span in spans)
    assert "vars" not in error["exception"]["values"][0]["stacktrace"]["frames"][-1]
    assert "cannot be paid" in str(errors)
    sent = json.dumps([*errors, *spans])
    for text, secret in [*SECRETS, ("a personal value", "Alice")]:
        assert secret not in sent, text
        assert json.dumps(secret)[1:-1] not in sent, text


def test_only_the_log_tells_who_sent_a_request(story: Story) -> None:
    """Sentry and the collector of traces may be services of others."""
    (line,) = (
        line
        for line in story.lines
        if line["event"] == "request_finished" and line["request_id"] == "first"
    )
    assert line["client"] == ADDRESS
    assert line["user"]
    assert ADDRESS.encode() not in b"".join(body for _, body in story.received.bodies)
    tags = story.received.sentry_spans()
    attributes = [field.key for span in story.received.spans() for field in span.attributes]
    assert tags
    assert "route" in attributes
    assert {"client", "user"}.isdisjoint([*attributes, *(name for sent in tags for name in sent)])
