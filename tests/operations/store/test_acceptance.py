"""Accepting an operation."""

import pytest
from django.db import connection
from pytest_django import Settings

from operations.models import IdempotencyRecord, Operation
from operations.store.accepting import acceptance
from tests.lab.accepting import accept, backlog, owner
from tests.lab.services import ValkeyServer

pytestmark = pytest.mark.usefixtures("database")


def test_accept_inserts_operation_and_record_or_neither() -> None:
    """For a known key it inserts nothing."""
    first = accept(publish=False, key="k")
    with pytest.raises(AssertionError):
        accept(publish=False, key="k")
    assert Operation.objects.count() == IdempotencyRecord.objects.count() == 1
    found = acceptance.find_by_key(owner=owner(), kind="scripted.local", key="k")
    assert found is not None
    assert found.operation["id"] == first
    assert IdempotencyRecord.objects.get().replays == 1


def test_keys_of_two_owners_or_two_kinds_are_two_keys() -> None:
    ids = {
        accept(publish=False, key="k"),
        accept(publish=False, key="k", user=owner("other")),
        accept("scripted.fifo", publish=False, key="k", on="x"),
    }
    assert len(ids) == 3


def test_seq_grows_in_the_order_of_acceptance() -> None:
    ids = [accept(publish=False) for _ in range(5)]
    assert list(Operation.objects.order_by("seq").values_list("id", flat=True)) == ids


def pages_read() -> int:
    """Pages of 8 KiB that all operations cost so far when they were accepted."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT coalesce(sum(shared_blks_hit + shared_blks_read), 0) "
            "FROM pg_stat_statements AS s "
            "JOIN pg_database AS d ON d.oid = s.dbid AND d.datname = current_database() "
            "WHERE query LIKE '%INSERT INTO operations_idempotencyrecord%'"
        )
        ((pages,),) = cursor.fetchall()
    return int(pages)


def pages_of_acceptance(user: int) -> int:
    before = pages_read()
    for _ in range(50):
        accept(publish=True, user=user)
    return pages_read() - before


@pytest.mark.new_database
@pytest.mark.slow
@pytest.mark.usefixtures("statement_counts")
def test_accepting_costs_the_same_for_an_owner_with_many_operations(
    broker: ValkeyServer, settings: Settings
) -> None:
    settings.SEKALI_OWNER_BURST = 20
    heavy, light = owner("heavy"), owner("light")
    backlog(20_000, user=heavy)
    pages_of_acceptance(light)
    assert pages_of_acceptance(heavy) <= 1.2 * pages_of_acceptance(light)
