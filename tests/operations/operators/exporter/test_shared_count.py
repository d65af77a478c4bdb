"""The exporter counts a large backlog in a thread, and serves no outdated count."""

import threading
from contextlib import contextmanager

import pytest
from django.db import connection

from operations.observability.logs import event_of
from operations.operators.diagnostics.doctor.examination import CHECKS
from operations.operators.diagnostics.exporter import problem_metrics, shared_count
from operations.operators.diagnostics.exporter.collector import SekaliCollector
from operations.store.controls import backlog
from tests.lab import accepting
from tests.lab.waiting import PATIENCE, wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("database", "locks", "broker", "cache_server"),
]
LARGE = 5
#: The sources that need the count.
COUNTING = {"backlog", "workers"}


class Exporter:
    """Scrapes as the exporter does. ``before_count`` may delay a count, or make it fail."""

    def __init__(self):
        self.count, self.counted_by = shared_count.SharedCount(), []
        self.before_count = lambda: None

    def scrape(self):
        """Return the backlog, or None if it is not exported, and the sources that are down."""
        found = {
            each.name: each.samples for each in SekaliCollector(self.count.for_scrape).collect()
        }
        down = {each.labels["source"] for each in found["sekali_source_up"] if not each.value}
        pending = [each.value for each in found["sekali_operations_pending"]]
        assert bool(found["sekali_queue_waiting"]) == ("workers" not in down)
        return sum(pending) if pending else None, down

    @contextmanager
    def hanging(self):
        """Let the counts of the block wait until it ends. Yield an event that tells of one."""
        began, may_end = threading.Event(), threading.Event()
        self.before_count = lambda: (began.set(), may_end.wait(PATIENCE))
        try:
            yield began
        finally:
            may_end.set()


@pytest.fixture
def exporter(monkeypatch):
    made, count_now = Exporter(), backlog.count_now

    def count():
        made.counted_by.append(threading.current_thread().name)
        made.before_count()
        return count_now()

    monkeypatch.setattr(backlog, "count_now", count)
    monkeypatch.setattr(shared_count, "LARGE", LARGE)
    for name in ("INTERVAL", "OUTDATED", "FIRST_WAIT", "CHECKS_REUSE"):
        monkeypatch.setattr(shared_count, name, PATIENCE * 10)
    with made.count:
        yield made
    wait_until(lambda: not made.count.thread)


def test_a_small_backlog_is_counted_for_each_scrape(exporter):
    for number in range(1, LARGE):
        accepting.backlog(1)
        assert exporter.scrape() == (number, set())
    assert exporter.counted_by == [threading.current_thread().name] * (LARGE - 1)


@pytest.mark.quick
def test_scrapes_reuse_the_count_of_a_large_backlog(exporter):
    accepting.backlog(LARGE)
    assert exporter.scrape() == (LARGE, set())
    accepting.backlog(1)
    assert exporter.scrape() == (LARGE, set())
    assert exporter.counted_by == ["sekali-backlog"]


@pytest.mark.parametrize("number", [1, LARGE])
def test_the_checks_use_the_count_of_the_scrapes(exporter, number):
    accepting.backlog(number)
    exporter.scrape()
    with problem_metrics.examining(exporter.count) as thread:
        found = wait_until(
            lambda: len(got := list(problem_metrics.problems())) == len(CHECKS) and got
        )
    thread.join(PATIENCE)
    assert [each.value for each in found if each.labels == ("operations",)] == [0]
    assert len(exporter.counted_by) == 1


def test_the_checks_wait_for_the_first_count(exporter):
    accepting.backlog(LARGE)
    assert [group.number for group in exporter.count.for_checks()] == [LARGE]
    assert exporter.scrape() == (LARGE, set())
    assert exporter.counted_by == ["sekali-backlog"]


def test_the_thread_renews_the_count_until_the_backlog_is_small(exporter, monkeypatch):
    monkeypatch.setattr(shared_count, "INTERVAL", 0.05)
    accepting.backlog(LARGE)
    exporter.scrape()
    accepting.backlog(1)
    wait_until(lambda: exporter.scrape() == (LARGE + 1, set()))
    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM operations_operation")
    wait_until(lambda: not exporter.count.thread)
    accepting.backlog(1)
    assert exporter.scrape() == (1, set())


def test_no_scrape_waits_when_the_backlog_becomes_large(exporter):
    accepting.backlog(1)
    exporter.scrape()
    accepting.backlog(LARGE)
    with exporter.hanging() as began:
        assert exporter.scrape() == (1, set())
        assert began.wait(PATIENCE)
    wait_until(lambda: exporter.scrape() == (LARGE + 1, set()))


def test_a_slow_first_count_costs_only_its_own_metrics(exporter, monkeypatch):
    accepting.backlog(LARGE)
    with exporter.hanging():
        monkeypatch.setattr(shared_count, "FIRST_WAIT", 0)
        assert exporter.scrape()[0] is None
        monkeypatch.setattr(shared_count, "FIRST_WAIT", PATIENCE * 10)
        assert exporter.scrape() == (None, COUNTING)
    wait_until(lambda: exporter.scrape() == (LARGE, set()))


def test_a_count_is_served_during_a_hanging_renewal_until_it_is_outdated(exporter, monkeypatch):
    monkeypatch.setattr(shared_count, "INTERVAL", 0.05)
    accepting.backlog(LARGE)
    exporter.scrape()
    with exporter.hanging() as began:
        assert began.wait(PATIENCE)
        assert exporter.scrape() == (LARGE, set())
        monkeypatch.setattr(shared_count, "OUTDATED", 0)
        monkeypatch.setattr(shared_count, "CHECKS_REUSE", 0)
        assert exporter.scrape() == (None, COUNTING)
        with pytest.raises(shared_count.NotCounted):
            exporter.count.for_checks()


def test_a_failed_renewal_is_reported_at_once_and_tried_again(exporter, monkeypatch, caplog):
    monkeypatch.setattr(shared_count, "INTERVAL", 0.05)
    accepting.backlog(LARGE)
    assert exporter.scrape() == (LARGE, set())
    exporter.before_count = lambda: connection.cursor().execute("SELECT 1 / 0")
    wait_until(lambda: not exporter.count.thread)
    (record,) = (each for each in caplog.records if event_of(each) == "source_not_read")
    assert (record.source, record.reason) == ("backlog", "division by zero")
    assert exporter.scrape() == (None, COUNTING)
    exporter.before_count = lambda: None
    wait_until(lambda: exporter.scrape() == (LARGE, set()))
