"""The overview and the metrics tell what ``doctor`` does."""

import re
import threading
from contextlib import contextmanager
from datetime import timedelta

import pytest
from django.db.migrations.recorder import MigrationRecorder
from django.db.models.functions import Now

from operations.models import Operation
from operations.operators.diagnostics.doctor import Finding, examine
from operations.operators.diagnostics.doctor.examination import CHECKS, Check
from operations.operators.diagnostics.doctor.kinds import KindHealth
from operations.operators.diagnostics.exporter import operation_metrics, problem_metrics
from operations.operators.diagnostics.exporter.collector import SekaliCollector
from operations.operators.diagnostics.exporter.shared_count import SharedCount
from operations.store.waiting import unknown_kinds
from tests.lab.accepting import backlog
from tests.lab.staff import staff
from tests.lab.waiting import PATIENCE, wait_until
from tests.operations.operators.dead_letters.pages import read

__all__ = ["staff"]

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("own_kinds", "database", "locks", "broker", "cache_server"),
]
OVERVIEW = "/admin/operations/overview/"
FOR_OTHER_SERVERS = ["broker", "cache", "servers", "clocks"]


@pytest.fixture
def let_checks_find(monkeypatch):
    """Replace every check by a function of its name."""

    def replace(find):
        for name, check in CHECKS.items():
            monkeypatch.setitem(CHECKS, name, check._replace(run=lambda name=name: find(name)))
        # The overview derives this check from the kinds that its table needs anyway.
        monkeypatch.setattr(KindHealth, "findings", lambda _: find("operations"))

    return replace


def problem(name):
    return Finding(f"Problem of {name}.", "Act.")


def advice(name):
    return Finding(f"Advice of {name}.", "Think.", advice=True)


def left_out(page):
    return re.search(r"Not checked here: (.*?)\.", page)[1].split(", ")


def scrape(metric):
    (family,) = (each for each in SekaliCollector().collect() if each.name == metric)
    return {next(iter(sample.labels.values())): sample.value for sample in family.samples}


@contextmanager
def examining():
    with problem_metrics.examining(SharedCount()) as thread:
        yield
    thread.join(PATIENCE)


@pytest.mark.quick
def test_the_overview_shows_the_problem_of_each_check_or_names_the_check(
    admin_client, let_checks_find, monkeypatch
):
    monkeypatch.setitem(CHECKS, "new", Check(list))
    monkeypatch.setitem(CHECKS, "new elsewhere", Check(list, "a new server"))
    let_checks_find(lambda name: [problem(name)])
    page = read(admin_client, OVERVIEW)
    not_shown = [name for name in CHECKS if f"Problem of {name}." not in page]
    assert not_shown == left_out(page) == [*FOR_OTHER_SERVERS, "new elsewhere"]


def test_the_gauge_counts_the_problems_of_each_check_and_no_advice(let_checks_find, monkeypatch):
    monkeypatch.setattr(problem_metrics, "PAUSE", 0.05)
    let_checks_find(lambda name: [problem(name), advice(name), problem(name)])
    with examining():
        wait_until(lambda: scrape("sekali_problems") == dict.fromkeys(CHECKS, 2))
        let_checks_find(lambda name: [advice(name)])
        wait_until(lambda: scrape("sekali_problems") == dict.fromkeys(CHECKS, 0))


def test_advice_that_most_projects_get_needs_no_attention(admin_client, let_checks_find):
    let_checks_find(lambda name: [advice(name)] if name in ("role", "table size") else [])
    assert "Nothing needs attention" in read(admin_client, OVERVIEW)


def test_the_error_of_a_failed_check_is_quoted_only_to_those_who_may_read_text(
    admin_client, staff, monkeypatch
):
    monkeypatch.setitem(CHECKS, "claims", Check(lambda: int("ann@example.com")))
    assert "ann@example.com" in read(admin_client, OVERVIEW)
    page = read(staff("view_operation"), OVERVIEW)
    assert "Cannot check claims: ValueError" in page
    assert "ann@example.com" not in page


def test_no_scrape_waits_for_a_check_or_repeats_outdated_results(let_checks_find, monkeypatch):
    began, may_end = threading.Event(), threading.Event()

    def find(name):
        if name == "broker":
            began.set()
            may_end.wait(PATIENCE)
        return []

    let_checks_find(find)
    with examining():
        try:
            assert began.wait(PATIENCE)
            assert {"database", "broker"} & scrape("sekali_problems").keys() == {"database"}
            assert all(scrape("sekali_source_up").values())
            monkeypatch.setattr(problem_metrics, "OUTDATED", 0)
            assert scrape("sekali_problems") == {}
            assert [name for name, up in scrape("sekali_source_up").items() if not up] == [
                "problems"
            ]
        finally:
            may_end.set()


def test_the_overview_asks_neither_the_broker_nor_the_cache(admin_client, broker, cache_server):
    """A check that did would fail, as those that are left out do."""
    broker.kill()
    cache_server.kill()
    assert "Cannot check" not in read(admin_client, OVERVIEW)
    for name in ("broker", "cache", "clocks"):
        assert "Cannot check" in dict(examine([name]))[name][0].problem


def test_the_overview_reports_a_lease_server_that_is_down_once(admin_client, locks):
    locks.kill()
    page = read(admin_client, OVERVIEW)
    assert re.findall("Cannot check (.*?):", page) == ["leases"]
    assert set(left_out(page)) == {*FOR_OTHER_SERVERS, "settings", "dependencies"}


def test_the_overview_names_leases_that_are_too_slow_to_find(admin_client, monkeypatch):
    monkeypatch.setattr("operations.operators.diagnostics.doctor.work.SCANNED_KEYS", -1)
    assert left_out(read(admin_client, OVERVIEW)) == [*FOR_OTHER_SERVERS, "leases"]


def test_the_overview_reports_unapplied_migrations(admin_client, monkeypatch):
    assert "Unapplied migrations" not in read(admin_client, OVERVIEW)
    applied = MigrationRecorder.applied_migrations

    def without_one(recorder):
        return {key: row for key, row in applied(recorder).items() if key[0] != "sessions"}

    monkeypatch.setattr(MigrationRecorder, "applied_migrations", without_one)
    assert "Unapplied migrations: 1." in read(admin_client, OVERVIEW)


@pytest.mark.parametrize("kind", ["celery:shop.removed", "shop.removed"])
def test_calls_of_an_unknown_kind_are_reported_but_scale_nothing(admin_client, kind):
    backlog(3, kind)
    earlier = Now() - timedelta(hours=1)
    Operation.objects.update(created_at=earlier, not_before=earlier)
    unknown_kinds.expire()

    page = read(admin_client, OVERVIEW)
    name = kind.removeprefix("celery:")
    link = re.search(rf'task {name}\. Backlog: 3\..*?href="\.\./([^"]+)">Show the', page, re.DOTALL)
    listed = admin_client.get("/admin/operations/" + link[1].replace("&amp;", "&"))
    assert listed.context["cl"].result_count == 3

    backlog(4, kind)
    backlog(5, "celery:other.service")
    Operation.objects.filter(created_at__gt=Now() - timedelta(hours=1)).update(deployment="another")
    samples = list(operation_metrics.backlog())
    assert not any("celery:other.service" in each.labels for each in samples)
    assert {
        each.metric.name.removeprefix("sekali_operations_"): each.value
        for each in samples
        if kind in each.labels
    } == {
        "pending": 3,
        "oldest_seconds": pytest.approx(3600, abs=PATIENCE),
        "ready": 0,
        "startable": 0,
        "worker_wait_seconds": 0,
    }
