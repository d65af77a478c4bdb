"""The exporter of a running platform."""

import httpx
import pytest

from operations.observability import metrics
from operations.observability.metrics import METRICS
from operations.operators.diagnostics.exporter import operation_metrics
from operations.operators.diagnostics.exporter.collector import SOURCES
from tests.lab.processes import Stack
from tests.lab.waiting import wait_until
from tests.operations.api.client import new_client
from tests.operations.operators.exporter.scrape import Scrape, count_apart, submit_one_of_each

pytestmark = pytest.mark.slow

LOCAL, SPLIT = "scripted.local", "scripted.split"


def attempts(scrape: Scrape, **labels: str) -> float:
    return scrape.sum("sekali_attempts_total", **labels)


@pytest.mark.req("H1")
def test_every_metric_tells_what_happened(stack: Stack) -> None:
    """Over HTTP, workers that are killed, and a restart of the exporter."""
    count_apart(stack)
    stack.start(sandbox=False)
    url = stack.add_exporter()
    with new_client(stack.api_url) as client:
        submit_one_of_each(client)
        client.http.request("PROPFIND", "/api/v1/operations")
        wait_until(lambda: attempts(Scrape(url)) == 5, timeout=60)
        scrape = Scrape(url)
        assert attempts(scrape, kind=LOCAL, outcome="done") == 1
        assert attempts(scrape, kind=LOCAL, outcome="refused") == 1
        assert attempts(scrape, kind=LOCAL, outcome="dead", category="data") == 1
        assert attempts(scrape, kind=SPLIT, outcome="retry", dependency="sandbox") == 1
        assert scrape.sum("sekali_attempt_seconds_count") == 5
        assert scrape.sum("sekali_dead_letters_open", kind=LOCAL, category="data") == 1
        assert scrape.sum("sekali_dead_letters_total") == 1

        # Counts of processes arrive some seconds later, also from those that end.
        def deferred() -> float:
            name = "sekali_messages_without_attempt_total"
            return Scrape(url).sum(name, kind=SPLIT, outcome="deferred")

        assert wait_until(deferred) == 1
        stack.apis[0].terminate()
        wait_until(lambda: Scrape(url).sum("sekali_dispatcher_rounds_total"))
        wait_until(lambda: Scrape(url).sum("sekali_http_request_seconds_count") >= 7)
        # A message that a slow worker has not claimed yet may be sent again.
        wait_until(lambda: Scrape(url).sum("sekali_messages_published_total", kind=LOCAL) >= 3)
        scrape = Scrape(url)
        assert scrape.sum("sekali_consumers", queue=LOCAL) == 1
        assert scrape.sum("sekali_worker_slots", queue=LOCAL) == 2
        assert (
            scrape.sum("sekali_submissions_total", route="api/v1/scripted", result="accepted") == 3
        )
        assert scrape.sum("sekali_submissions_total", result="replayed") == 1
        assert scrape.sum("sekali_http_requests_total", method="POST", status="202") >= 4
        assert scrape.sum("sekali_http_requests_total", method="other") == 1
        assert scrape.sum("sekali_http_request_seconds_count") == 7

    assert scrape.sum("sekali_source_up") == len(SOURCES)
    missing = {name for name in METRICS if not any(has.startswith(name) for has in scrape.names)}
    # These have no series before something happens.
    assert missing <= {
        "sekali_operations_held",
        "sekali_messages_without_attempt_total",
        "sekali_dependency_failure_ratio",
        "sekali_requests_refused_total",
    }
    assert stack.exporter is not None
    stack.exporter.kill()
    stack.exporter.start()
    assert attempts(Scrape(url)) == 5


@pytest.mark.release
def test_a_source_that_is_down_hides_no_other(stack: Stack) -> None:
    stack.env |= dict.fromkeys(("LOCKS_TIMEOUT", "CACHE_TIMEOUT", "SEKALI_PUBLISH_TIMEOUT"), "5")
    url = stack.add_exporter()
    for server, sources in (
        (stack.lab.broker, {"broker"}),
        (stack.lab.locks, {"leases", "dependencies", "processes"}),
        (stack.lab.cache, {"cache"}),
        (
            stack.lab.postgres,
            {"backlog", "attempts", "dead_letters", "invalidations", "workers", "late_work"},
        ),
    ):
        server.stop()
        scrape = Scrape(url)
        server.cont()
        down = {
            sample.labels["source"]
            for sample in scrape.samples
            if sample.name == "sekali_source_up" and not sample.value
        }
        assert down == sources
        wait_until(lambda: Scrape(url).sum("sekali_source_up") == len(SOURCES))


@pytest.mark.django_db(transaction=True)
def test_a_dispatcher_that_never_ran_counts_as_silent() -> None:
    """Otherwise nobody would be alerted."""
    (silent,) = (
        sample.value
        for sample in operation_metrics.backlog()
        if sample.metric is metrics.DISPATCHER_SILENT
    )
    assert isinstance(silent, float)
    assert silent > 0


@pytest.mark.release
def test_clients_cannot_read_metrics(stack: Stack) -> None:
    """The API has none, and an exporter that others can reach wants a token."""
    stack.start(workers=0, dispatchers=0, sandbox=False)
    assert httpx.get(f"{stack.api_url}/metrics", timeout=60).status_code == 404
    with pytest.raises(AssertionError, match="set SEKALI_METRICS_TOKEN"):
        stack.manage("exporter", "--host", "::")
    url = stack.add_exporter(env={"METRICS_TOKEN": "secret"})
    assert httpx.get(url, timeout=60).status_code == 401
    answer = httpx.get(url, headers={"Authorization": "Bearer secret"}, timeout=60)
    assert "sekali_operations_pending{" in answer.text
