"""The overview folds the tasks and operations of which no call is recorded."""

import pytest
from django.db.models.functions import Now

from operations.admin import task_health
from operations.definitions import registry
from operations.models import AttemptTotal, Operation
from operations.operators.bulk_actions.call_filter import CallFilter
from operations.store.controls import kind_controls
from tests.contract import feature
from tests.lab.accepting import operator
from tests.lab.jobs import HOUR, change
from tests.lab.nodes import add_worker_for
from tests.lab.staff import chief
from tests.operations.operators.dead_letters.pages import read

pytestmark = pytest.mark.slow

__all__ = ["chief"]

RETENTION = "`retention` and `key_retention`"


@pytest.fixture
def ship(jobs):
    @jobs.declare()
    def ship(order: int) -> None: ...

    add_worker_for(registry.queues())
    return ship


def is_folded(client):
    page = read(client, "/admin/operations/overview/")
    table, _, folded = page.partition('<details id="unused">')
    name = "<strong>contract.ship</strong>"
    assert (name in table) != (name in folded)
    return name in folded


@feature(RETENTION)
def test_a_call_in_any_state_unfolds_its_job(jobs, ship, chief):
    assert is_folded(chief)
    row = change(jobs.call(ship, 1), asleep=True, not_before=Now() + HOUR, due_at=Now() + HOUR)
    assert not is_folded(chief)
    for state in ("cancelled", "done"):
        change(row, state=state, asleep=False, due_at=None, finished_at=Now())
        assert not is_folded(chief)


@feature(RETENTION)
def test_a_job_whose_calls_were_pruned_is_not_folded(jobs, ship, chief):
    totals = dict.fromkeys(("attempts", "done", "errors", "waited"), 1) | {"run_times": {}}
    kind = jobs.kind_of(ship).name
    AttemptTotal.objects.create(kind=kind, span=3600, at=Now() - 200 * HOUR, **totals)
    assert not is_folded(chief)


@feature(RETENTION)
@pytest.mark.parametrize("control", [{"paused": True}, {"max_running": 1}])
def test_a_job_that_an_operator_restricts_is_not_folded(jobs, ship, chief, control):
    kind_controls.change(jobs.kind_of(ship).name, operator("bob"), "careful", **control)
    assert not is_folded(chief)


@feature(RETENTION)
@pytest.mark.parametrize("jobs", ["task"], indirect=True)
def test_a_call_in_a_chunk_counts(jobs, ship, chief):
    ship.starmap([(1,), (2,)]).delay()
    assert not is_folded(chief)


@feature(RETENTION)
def test_nothing_is_folded_if_the_search_is_too_slow(jobs, ship, chief, monkeypatch):
    slow = Operation.objects.extra(where=["(SELECT pg_sleep(600)) IS NULL"])
    monkeypatch.setattr(CallFilter, "rows", lambda _: slow)
    monkeypatch.setattr(task_health, "SEARCH_TIME", 100)
    assert not is_folded(chief)
