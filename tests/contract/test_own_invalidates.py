"""A running call, and the calls that it makes, don't read the values in its ``invalidates``."""

from datetime import UTC, datetime

import pytest
from celery import group
from django.db import transaction

from locks.cache import running_calls
from locks.cache.definition import definitions
from tests.contract import feature
from tests.locks.cache.cached_function import declare, elsewhere

pytestmark = pytest.mark.slow

INVALIDATES = "`invalidates`"


@pytest.fixture
def plan(jobs):
    """A cached function, whose source is its attribute ``source``."""
    plan = declare(lambda of: of and plan.source, name="plan")
    plan.source = "free"
    assert (plan("a"), plan("b")) == ("free", "free")
    yield plan
    del definitions["plan"]


@pytest.fixture
def child(jobs):
    @jobs.declare()
    def child(): ...

    return child


@feature(INVALIDATES)
@pytest.mark.parametrize("is_guarded", [True, False])
@pytest.mark.parametrize("way", [pytest.param("one", marks=pytest.mark.quick), "many", "eager"])
def test_neither_a_call_nor_its_children_read_the_old_value(
    jobs, plan, child, monkeypatch, is_guarded, way
):
    if not is_guarded:
        monkeypatch.setattr(running_calls._Call, "keys", frozenset())
    seen = []

    @jobs.declare(atomic=False, invalidates=[plan.on(of="{of}")])
    def upgrade(of: str):
        for plan.source in "pro", "team":
            seen.extend([plan(of), plan("b")])
            if way != "many":
                jobs.call(child)
            elif jobs.is_task:
                group(child.s(), child.s()).delay()
            else:
                child.enqueue_many([{}, {}])
            seen.append(elsewhere(lambda: plan(of)))

    if way == "eager" and jobs.is_task:
        upgrade.apply(["a"], throw=True)
    else:
        jobs.attempt(jobs.call(upgrade, "a"))
    assert seen == (["pro", "free", "pro", "team", "free", "team"] if is_guarded else ["free"] * 6)


@feature(INVALIDATES)
def test_calls_in_a_transaction_delete_once_and_again_at_its_end(jobs, plan, child):
    seen = []

    def look():
        seen.append(elsewhere(lambda: plan("a")))

    @jobs.declare(atomic=False, invalidates=[plan.on(of="a")])
    def upgrade():
        with transaction.atomic():
            transaction.on_commit(look)
            for plan.source in "pro", "team":
                jobs.call(child)
                look()

    jobs.attempt(jobs.call(upgrade))
    assert seen == ["pro", "pro", "team"]


@feature(INVALIDATES)
def test_a_utc_time_matches_its_key(jobs, plan, settings):
    settings.TIME_ZONE = "Asia/Tokyo"
    noon = datetime(2030, 1, 2, 12, tzinfo=UTC)

    @jobs.declare(invalidates=[plan.on(of="{at}"), plan.on(of="{times}")])
    def upgrade(at: datetime, times: list[datetime]):
        plan.source = "pro"

    spellings = [noon, [noon], *["2030-01-02T12:00:00Z"] * jobs.is_task]
    assert set(map(plan, spellings)) == {"free"}
    jobs.attempt(jobs.call(upgrade, noon, [noon]))
    assert (set(map(plan, spellings)), plan("b")) == ({"pro"}, "free")


@feature(INVALIDATES)
def test_an_atomic_call_that_invalidates_and_raises_deletes(jobs, plan):
    plan.source = "pro"

    @jobs.declare(atomic=True)
    def rejected():
        plan.invalidate("a")
        raise PermissionError

    jobs.attempt(jobs.call(rejected))
    assert plan("a") == "pro"
