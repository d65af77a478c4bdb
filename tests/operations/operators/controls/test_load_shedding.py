"""New operations are refused while too many wait."""

from types import SimpleNamespace

import pytest
from django.db import connection
from pytest_django import Settings

from operations.models import KindControl, Operation
from operations.store.accepting import acceptance
from operations.store.controls import load_shedding
from operations.store.controls.load_shedding import LoadShedding
from tests.lab.accepting import accept, backlog, owner
from tests.lab.query_plans import explained
from tests.lab.services import ValkeyServer
from tests.operations.operators.controls.scripted_kind import KIND, pending
from tests.operations.running.attempts.running import sql

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


@pytest.fixture
def lasting_refusals(monkeypatch):
    """Otherwise one expires after three seconds, for which the test may be stalled."""
    monkeypatch.setattr(load_shedding, "INTERVAL", 600)


@pytest.mark.req("A11")
@pytest.mark.usefixtures("lasting_refusals")
def test_a_long_backlog_refuses_and_the_wait_grows_with_it(
    broker: ValkeyServer, settings: Settings
) -> None:
    """Critical kinds are not refused."""
    settings.SEKALI_SHED_DEPTH = 3
    for _ in range(4):
        pending()
        accept("purchases.purchase", publish=False, sku="sku-1")
    LoadShedding().update()
    assert acceptance.refusal(KIND, owner()) is not None
    assert acceptance.refusal("purchases.purchase", owner()) is None
    row = Operation.objects.filter(kind=KIND).values().first()
    assert row is not None
    waits = []
    for size in (200, 2_000):
        with connection.cursor() as cursor:
            cursor.execute(
                "INSERT INTO operations_operation (id, owner_id, kind, payload, payload_revision, "
                "resource, state, claimed_by, not_before, due_at, sent_at, effects_began, attempts,"
                " losses, bugs, deferrals, request_id, traceparent, created_at, version) "
                "SELECT gen_random_uuid(), owner_id, kind, payload, payload_revision, resource, "
                "state, claimed_by, not_before, due_at, sent_at, effects_began, attempts, losses, "
                "bugs, deferrals, request_id, traceparent, created_at, version "
                "FROM operations_operation, generate_series(1, %s) WHERE id = %s",
                [size, row["id"]],
            )
        LoadShedding().update()
        found = acceptance.refusal(KIND, owner())
        assert found is not None
        waits.append(found[1])
    assert 10 < waits[0] < waits[1]
    Operation.objects.filter(kind=KIND).update(
        state="cancelled", finished_at="2026-01-01T00:00:00Z", due_at=None
    )
    LoadShedding().update()
    assert acceptance.refusal(KIND, owner()) is None


@pytest.mark.quick
@pytest.mark.usefixtures("lasting_refusals")
def test_an_old_backlog_refuses_unless_its_operations_have_just_become_due(
    broker: ValkeyServer, settings: Settings
) -> None:
    """An old operation that is replayed does not count."""
    settings.SEKALI_SHED_AGE = 60
    id = pending()
    Operation.objects.filter(pk=id).update(created_at="2020-01-01T00:00:00Z", epoch=5)
    LoadShedding().update()
    assert acceptance.refusal(KIND, owner()) is None
    Operation.objects.filter(pk=id).update(not_before="2020-01-01T00:00:00Z")
    LoadShedding().update()
    assert acceptance.refusal(KIND, owner()) is not None


def test_a_refusal_expires_without_a_dispatcher(broker: ValkeyServer) -> None:
    """Then every operation is accepted."""
    KindControl.objects.create(kind=KIND, shed_until="2020-01-01T00:00:00Z", wait=50)
    assert acceptance.refusal(KIND, owner()) is None


@pytest.mark.usefixtures("lasting_refusals")
def test_an_owner_with_a_long_backlog_is_refused_before_the_others(
    broker: ValkeyServer, settings: Settings
) -> None:
    """Everybody is refused only when ten owners together have reached the limit."""
    settings.SEKALI_SHED_DEPTH = 100
    heavy, light = owner("heavy"), owner("light")
    backlog(2_000, KIND, user=heavy)
    backlog(10, KIND, user=light)
    LoadShedding().update()
    assert acceptance.refusal(KIND, heavy) is not None
    assert acceptance.refusal(KIND, light) is None
    for number in range(9):
        backlog(10, KIND, user=owner(f"light {number}"))
    LoadShedding().update()
    assert acceptance.refusal(KIND, owner("another")) is not None


@pytest.mark.usefixtures("lasting_refusals")
def test_an_owner_whose_operations_wait_for_long_is_refused_before_the_others(
    broker: ValkeyServer, settings: Settings
) -> None:
    settings.SEKALI_SHED_AGE = 60
    backlog(1, KIND, user=owner("slow"))
    Operation.objects.update(not_before="2020-01-01T00:00:00Z")
    LoadShedding().update()
    assert acceptance.refusal(KIND, owner("slow")) is not None
    assert acceptance.refusal(KIND, owner("another")) is None


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(load_shedding, "time", clock)
    return clock


def add(count):
    backlog(count, KIND, user=owner())
    sql("SELECT pg_stat_force_next_flush()")


def test_a_backlog_that_only_waits_costs_the_same_at_ten_times_the_size(clock):
    def pages_in_twenty_seconds():
        shedding = LoadShedding()
        shedding.update()
        with explained() as statements:
            for _ in range(20):
                clock.now += 1
                shedding.update()
        return sum(statement.pages for statement in statements)

    add(1_000)
    few = pages_in_twenty_seconds()
    add(9_000)
    assert 0 < pages_in_twenty_seconds() < 1.5 * few


def test_a_refusal_lasts_between_counts_and_ends_when_the_backlog_shrinks(clock, settings):
    settings.SEKALI_SHED_DEPTH = 2_000
    add(3_000)
    shedding = LoadShedding()
    shedding.update()
    KindControl.objects.update(shed_until="2020-01-01T00:00:00Z")
    clock.now += 1
    shedding.update()
    assert acceptance.refusal(KIND, owner()) is not None
    Operation.objects.update(state="cancelled", finished_at="2026-01-01T00:00:00Z", due_at=None)
    add(1)
    clock.now += 1
    shedding.update()
    assert acceptance.refusal(KIND, owner()) is None
