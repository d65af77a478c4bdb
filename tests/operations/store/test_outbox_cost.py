"""The dispatcher reads few pages for each due operation, whatever waits on its resource."""

import pytest

from operations.definitions import registry
from operations.engine.store.first_due import Fronts
from operations.models import Operation
from operations.operators.diagnostics.doctor.work import check_time_limits
from operations.store.claiming import next_up
from operations.store.ending import rescue
from operations.store.waiting import outbox
from tests.lab.accepting import backlog, owner
from tests.lab.query_plans import explained

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]

WAITING = 1_500
KINDS = [kind.name for kind in registry.kinds()]


@pytest.mark.in_ci("True")
@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("dead", [False, True])
def test_kinds_on_one_resource_do_not_slow_each_other(dead: bool) -> None:
    """Those of one kind wait for a retry or behind a dead one, those of another are due."""
    if dead:
        backlog(1, "scripted.strict", user=owner(), resource="r", state="dead")
        backlog(WAITING, "scripted.strict", user=owner(), resource="r")
    else:
        backlog(WAITING, "scripted.fifo", user=owner(), resource="r")
        Operation.objects.update(not_before="2100-01-01T00:00:00Z", due_at="2100-01-01T00:00:00Z")
    backlog(WAITING, "scripted.local", user=owner(), resource="r")
    with explained() as statements:
        (sent,) = outbox.enqueue_due(KINDS, 10)
    # Most of this is for parking, which writes each row once.
    assert sum(statement.pages for statement in statements) < 30 * 2 * WAITING
    assert sent.kind == "scripted.local"
    assert Fronts().due(KINDS) == {}


@pytest.mark.usefixtures("database")
def test_operations_that_cannot_start_do_not_hide_those_behind_them() -> None:
    """However many are due on a busy resource."""
    backlog(2 * next_up.PAGE + 1, "scripted.local", user=owner(), resource="r")
    backlog(3, "scripted.local", user=owner())
    assert len(outbox.enqueue_due(KINDS, 10)) == 4
    assert outbox.enqueue_due(KINDS, 10) == []


@pytest.mark.usefixtures("database")
def test_whoever_looks_for_running_operations_does_not_read_those_that_wait() -> None:
    """When a process of a worker ends, and when ``doctor`` looks."""
    backlog(10_000, "scripted.local", user=owner(), sent=True)
    with explained() as statements:
        rescue.rescue_claims_of("n/1.1")
        rescue.return_claims_of("n/1.1")
        list(check_time_limits())
    assert len(statements) == 3
    assert all(statement.pages < 50 for statement in statements), statements
