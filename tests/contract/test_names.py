"""Names that contain a UUID, a decimal or a date, and ``open_calls()``."""

from datetime import UTC, date, datetime, time
from decimal import Decimal
from unittest import mock
from uuid import UUID

import pytest
from django.db import connection

from locks import Lease
from locks.leases.held_leases import held_leases
from operations import BadPayload, Handle, open_calls
from operations.attempts.release import lease_owner, release_resource
from operations.kinds import marked_names
from tests.contract import feature
from tests.lab.query_plans import explained

pytestmark = pytest.mark.slow

RESOURCE = "`resource` and `concurrency`"
PK = UUID(int=7)
VALUES = [PK, Decimal("-1.50"), date(2026, 1, 2)]


def declare(jobs, **options):
    @jobs.declare(**{"resource": "a:{pk}"} | options)
    def work(pk, fails=False):
        if fails:
            raise BadPayload

    return work


def call_with_marked_name(jobs, *args):
    """Store a call whose resource has kombu's markers, as a database of 0.17.0 may have."""
    with mock.patch.multiple(
        marked_names, as_text=lambda value: value, first_in_use=mock.Mock(return_value=None)
    ):
        return jobs.call(*args)


@feature(RESOURCE)
@pytest.mark.quick
def test_a_value_has_the_names_of_its_text(jobs):
    work = declare(jobs, unique="{pk}", rate="9/s", rate_key="{pk}")
    for value, text in [*((each, str(each)) for each in VALUES), ([PK], [str(PK)])]:
        row = jobs.call(work, value)
        assert (row.resource, row.rate_key) == (f"a:{text}", f"{text}")
        assert jobs.call(work, text) == row


@feature("`order` and `on_dead`")
@pytest.mark.parametrize("value", VALUES, ids=repr)
def test_new_calls_wait_behind_those_with_the_old_name(jobs, value):
    work = declare(jobs, order="fifo")
    old = call_with_marked_name(jobs, work, value)
    assert ("__type__" in old.resource) == jobs.is_task
    new = [jobs.call(work, value), jobs.call(work, str(value))]
    assert [jobs.attempt(row).state for row in new] == ["pending"] * 2
    assert [jobs.attempt(row).state for row in (old, *new)] == ["done"] * 3
    assert jobs.call(work, value).resource == f"a:{value}"


@feature("`order` and `on_dead`")
def test_each_spelling_keeps_its_order_if_both_have_waiting_calls(jobs):
    work = declare(jobs, order="fifo")
    old = [call_with_marked_name(jobs, work, pk).resource for pk in (PK, str(PK))]
    assert [jobs.call(work, pk).resource for pk in (PK, str(PK))] == old


@feature("`order` and `on_dead`")
def test_a_dead_letter_with_the_old_name_still_blocks(jobs):
    work = declare(jobs, order="fifo", on_dead="block")
    assert jobs.attempt(call_with_marked_name(jobs, work, PK, True)).state == "dead"
    assert jobs.attempt(jobs.call(work, PK)).state == "pending"


@feature(RESOURCE)
def test_a_call_with_the_old_name_needs_the_lease_of_the_text(jobs):
    old = call_with_marked_name(jobs, declare(jobs), PK)
    with Lease(f"a:{PK}", ttl=30):
        assert jobs.attempt(old).state == "pending"


@feature(RESOURCE)
def test_a_rescue_releases_the_lease_of_the_text(jobs):
    old = call_with_marked_name(jobs, declare(jobs), PK)
    assert Lease(f"a:{PK}", ttl=600, owner=lease_owner(old.id, "lost")).acquire()
    release_resource(old.resource, old.id, "lost")
    assert list(held_leases()) == []


@feature(RESOURCE)
@pytest.mark.quick
def test_open_calls_are_the_running_and_then_the_waiting_ones(jobs):
    seen = []

    @jobs.declare(resource="a:{pk}")
    def look(pk):
        seen.extend((call.id, call.state) for call in open_calls(f"a:{pk}"))

    assert jobs.attempt(jobs.call(declare(jobs), 1, True)).state == "dead"
    first, second, cancelled, _ = (jobs.call(look, pk) for pk in (1, 1, 1, 2))
    Handle(cancelled.id).cancel()
    jobs.attempt(first)
    assert seen == [(first.id, "running"), (second.id, "pending")]
    assert open_calls("a:1") == [Handle(second.id)]
    assert open_calls("a:\0") == []
    with pytest.raises(ValueError, match="empty"):
        open_calls("")


@feature(RESOURCE)
@pytest.mark.parametrize("template", ["v2:{pk}", "a-{pk}-{pk}", "x" * 250 + "{pk}"], ids=len)
def test_open_calls_finds_old_and_long_names(jobs, template):
    work = declare(jobs, resource=template)
    moments = [datetime(2026, 1, 2, 3, tzinfo=UTC)] * jobs.is_task
    for value in (PK, Decimal(5), Decimal("1.5"), date(2026, 1, 2), time(9, 30), *moments):
        old = call_with_marked_name(jobs, work, value)
        for name in (template.format(pk=value), old.resource):
            assert open_calls(name) == [Handle(old.id)]


@pytest.mark.release
@feature(RESOURCE)
@pytest.mark.new_database
def test_the_lookups_read_no_calls_of_other_resources(jobs):
    work = declare(jobs, order="fifo")
    for pk in range(400):
        jobs.call(work, pk)
    with connection.cursor() as cursor:
        cursor.execute("ANALYZE operations_operation")
    with explained("AS names") as statements:
        jobs.call(work, 401)
        jobs.call(work, PK)
        assert len(open_calls(f"a:{PK}")) == 1
    assert len(statements) == 1 + jobs.is_task
    assert max(each.rows for each in statements) < 10


@feature(RESOURCE)
@pytest.mark.parametrize("jobs", ["task"], indirect=True)
@pytest.mark.parametrize(
    ("options", "pk", "looks"),
    [
        ({}, str(PK), False),
        ({}, PK, True),
        ({"order": "fifo"}, str(PK), True),
        ({"concurrency": 2}, str(PK), True),
        ({"resource": "{pk}:{pk}:{pk}:{pk}"}, str(PK), True),
    ],
)
def test_text_costs_a_query_only_where_the_lease_does_not_suffice(jobs, options, pk, looks):
    work = declare(jobs, **options)
    old = call_with_marked_name(jobs, work, PK)
    with explained("AS names") as statements:
        new = jobs.call(work, pk)
    assert (len(statements), new.resource == old.resource) == (looks, looks)
