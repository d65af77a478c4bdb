"""Alarms and load shedding count only the work that more workers would start."""

import json
from datetime import timedelta

import pytest
from django.contrib.auth.models import User
from django.core.management import call_command
from django.db.models import F
from django.db.models.functions import Now
from django.test import Client

from inventory.supplier_dependency import SUPPLIER
from operations import NotAccepting, operation
from operations.definitions import registry
from operations.dependencies import Dependency
from operations.dependencies.circuit_breaker import BreakerState
from operations.models import KindControl, Operation, RateStart
from operations.operators.diagnostics.doctor import work
from operations.operators.diagnostics.exporter import operation_metrics
from operations.operators.diagnostics.figures import queues, waiting
from operations.operators.diagnostics.figures.kind_status import list_kinds
from operations.store.claiming import next_up
from operations.store.controls import backlog, kind_controls
from operations.store.controls.load_shedding import LoadShedding
from operations.store.ending import settlement
from operations.store.ending.ending_types import Done
from tests.lab.accepting import operator
from tests.operations.store.steps import RETENTION, pull

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "broker", "locks")]

KIND = "t.export"
HOURS = timedelta(hours=2)


@pytest.fixture(autouse=True)
def only_these_kinds(own_kinds, monkeypatch):
    monkeypatch.setattr(registry, "_kinds", {})
    monkeypatch.setattr("operations.store.controls.load_shedding.INTERVAL", 600)  # a refusal lasts


def export(tenant: str) -> None:
    pass


def exports(count, **options):
    job = operation(KIND, **options)(export)
    job.using(scope="a").enqueue_many([{"tenant": "a"}] * count)
    return job


def time_passes(time=HOURS):
    columns = ("created_at", "not_before", "due_at")
    Operation.objects.filter(state="pending").update(**{name: F(name) - time for name in columns})
    KindControl.objects.update(held_at=F("held_at") - time)


def status():
    return next(each for each in list_kinds() if each.kind == KIND)


def gauges(name):
    return {s.labels[1:]: s.value for s in operation_metrics.backlog() if s.metric.name == name}


def alarms():
    """The names of all that say that the kind needs more workers."""
    LoadShedding().update()
    raised = {
        "doctor": any("has waited" in each.problem for each in work.check_operations()),
        "gauge": gauges("sekali_operations_worker_wait_seconds")[()] > 300,
        "queue": any(each.worker_wait > 300 for each in queues.statuses()),
        "notification": any(each.seconds > 300 for each in queues.delays()),
        "shedding": status().shedding,
    }
    return {name for name, is_raised in raised.items() if is_raised}


ALL = {"doctor", "gauge", "queue", "notification", "shedding"}


@pytest.mark.parametrize("are_parked", [True, False])
def test_one_tenants_exports_raise_no_alarm_and_refuse_nobody(are_parked, settings):
    settings.SEKALI_SHED_DEPTH = 10
    job = exports(60, resource="{tenant}", concurrency=1)
    assert pull(KIND)
    if are_parked:
        assert next_up.choose(job.kind, 100).rows == []
    assert Operation.objects.filter(parked=True).count() == 59 * are_parked
    time_passes()
    assert alarms() == set()
    assert (status().pending, status().startable, status().held) == (59, 0, {"resource": 59})
    job.using(scope="b").enqueue("b")
    assert (status().startable, alarms()) == (1, set())
    time_passes()
    assert alarms() == ALL
    with pytest.raises(NotAccepting):
        job.using(scope="c").enqueue("c")


def test_the_next_one_on_a_resource_waits_for_a_worker_only_since_its_release():
    job = exports(5, resource="{tenant}")
    first = pull(KIND)
    next_up.choose(job.kind, 100)
    time_passes()
    settlement.settle(first, Done(None), retention=RETENTION)
    assert (status().startable, status().held, alarms()) == (1, {"resource": 3}, set())
    time_passes()
    assert alarms() == ALL


@pytest.mark.parametrize(("options", "ready"), [({}, 1), ({"concurrency": 3}, 3)])
def test_as_many_are_ready_as_a_resource_has_free_places(options, ready):
    exports(5, resource="{tenant}", **options)
    assert status().startable == ready
    assert pull(KIND)
    assert status().startable == ready - 1


@pytest.mark.parametrize(("options", "ready"), [({}, 1), ({"order": "fifo"}, 0)])
def test_an_operation_may_have_to_wait_for_an_earlier_ones_retry(options, ready):
    exports(3, resource="{tenant}", **options)
    first = Operation.objects.filter(pk=Operation.objects.earliest("seq").pk)
    first.update(not_before=F("not_before") + HOURS, due_at=F("due_at") + HOURS)
    assert (status().startable, status().held) == (ready, {"retry": 1, "resource": 2 - ready})


def test_a_pause_is_no_wait_for_a_worker_even_after_it_has_ended():
    exports(3)
    kind_controls.change(KIND, operator(), "a test", paused=True)
    time_passes()
    assert (status().held, alarms()) == ({"paused": 3}, set())
    backlog.record_held_kinds()
    kind_controls.change(KIND, operator(), "a test", paused=False)
    assert (status().startable, alarms()) == (3, set())
    time_passes()
    assert alarms() == ALL


def test_a_rate_holds_its_backlog_also_in_the_moment_before_the_next_start(settings):
    settings.SEKALI_SHED_DEPTH = 2
    exports(5, rate="1/h")
    assert pull(KIND)
    time_passes()
    assert (status().held, alarms()) == ({"limit": 4}, set())
    backlog.record_held_kinds()
    RateStart.objects.update(until=F("until") - HOURS)
    assert (status().held, alarms()) == ({"limit": 4}, set())
    time_passes()
    assert alarms() == ALL


@pytest.mark.parametrize(("most", "raised"), [(1, set()), (2, ALL)])
def test_an_operators_limit_counts_only_when_it_is_reached(most, raised):
    exports(3)
    kind_controls.change(KIND, operator(), "a test", max_running=most)
    assert pull(KIND)
    time_passes()
    assert alarms() == raised


def test_work_for_a_dependency_that_is_down_is_held(monkeypatch):
    exports(2, dependencies=(SUPPLIER.name,))
    time_passes()
    assert alarms() == ALL
    monkeypatch.setattr(Dependency, "breaker_state", lambda _: BreakerState("open"))
    assert (status().held, alarms()) == ({"dependency": 2}, set())


def test_only_the_items_of_a_batch_that_is_full_or_due_are_ready():
    @operation(KIND, batch=3, batch_wait=3600)
    def count(numbers: list[int]) -> None:
        pass

    def reason():
        return waiting.reasons(Operation.objects.latest("seq"))[0].text

    count.enqueue_many([1, 2])
    count.using(scope="other").enqueue(3)
    time_passes(HOURS / 4)
    assert (status().held, alarms()) == ({"batch": 3}, set())
    assert "its batch may take" in reason()
    count.enqueue(4)
    assert (status().startable, status().held, alarms()) == (3, {"batch": 1}, set())
    assert "worker" in reason()
    time_passes(3 * HOURS)
    assert (status().startable, alarms()) == (4, ALL)


@pytest.mark.parametrize("hold", ["rate", "resource", "pause"])
def test_ready_and_oldest_count_what_is_due_even_while_it_is_held(hold, capsys):
    """Scripts wait until nothing is ``ready``, and projects have alerts on ``oldest``."""
    exports(6, **{"rate": {"rate": "1/d"}, "resource": {"resource": "{tenant}"}}.get(hold, {}))
    assert pull(KIND)
    kind_controls.change(KIND, operator(), "a test", paused=hold == "pause")
    time_passes()
    retry, deferred, *_ = Operation.objects.filter(state="pending").values_list("pk", flat=True)
    Operation.objects.filter(pk=retry).update(not_before=Now() + HOURS)
    Operation.objects.filter(pk=deferred).update(deferred_since=Now())
    call_command("sekali", "tasks", "list", "--json")
    (shown,) = json.loads(capsys.readouterr().out)
    assert (shown["ready"], shown["startable"], shown["worker_wait"]) == (3, 0, 0)
    assert gauges("sekali_operations_ready") == {(): 3}
    ages = shown["oldest"], gauges("sekali_operations_oldest_seconds")[()]
    assert min(*ages, queues.statuses()[0].oldest) >= HOURS.total_seconds()
    Operation.objects.filter(state="pending").update(epoch=1)
    assert status().oldest == 0


def test_pages_commands_and_metrics_give_the_reason(capsys):
    exports(60, resource="{tenant}")
    client = Client()
    client.force_login(User.objects.create_superuser("root"))
    call_command("sekali", "tasks", "list")
    pages = [client.get(f"/admin/operations/{name}/").text for name in ("overview", "queue")]
    for text in (capsys.readouterr().out, *pages):
        assert "59 waiting for a resource" in text
    assert gauges("sekali_operations_held") == {("resource",): 59}
    assert gauges("sekali_operations_startable") == {(): 1}
