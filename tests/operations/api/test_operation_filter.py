"""A filtered list reads one page, and not all operations of its owner."""

import json
from typing import Any

import pytest
from django.db import connection

from operations.api.operation_filter import listed
from operations.models import Operation
from tests.lab.accepting import accept, backlog, owner

pytestmark = pytest.mark.slow

KIND, OTHER = "scripted.local", "scripted.split"
#: Other operations of the same owner.
BACKLOG = 20_000
#: Pages of 8 KiB for a list of 51 operations.
PAGES = 500


def pages_read(**filters: Any) -> tuple[int, int]:
    """The operations found, and the pages of the database that were read for them."""
    chosen: dict[str, Any] = {"kind": None, "state": None, "beyond": None, "reverse": False}
    found = listed(owner(), **{**chosen, **filters}, limit=51).values("id", "seq", "payload")
    order = "seq" if filters.get("reverse") else "-seq"
    text = found.order_by(order)[:51].explain(analyze=True, buffers=True, format="JSON")
    plan = json.loads(text)[0]["Plan"]
    return int(plan["Actual Rows"]), int(plan["Shared Hit Blocks"]) + int(
        plan["Shared Read Blocks"]
    )


@pytest.mark.release
@pytest.mark.new_database
@pytest.mark.usefixtures("database")
def test_a_filtered_list_does_not_read_the_other_operations_of_the_owner() -> None:
    """Neither where many match nor where the only match is the oldest operation of all."""
    oldest = accept(OTHER, publish=False)
    backlog(BACKLOG, KIND, user=owner())
    backlog(BACKLOG, KIND, user=owner("another"))
    with connection.cursor() as cursor:
        cursor.execute("VACUUM ANALYZE operations_operation")
    middle = Operation.objects.filter(owner_id=owner()).order_by("seq")[BACKLOG // 2].seq
    many = [{}, {"kind": KIND}, {"state": "pending"}, {"kind": KIND, "state": "pending"}]
    for filters in many:
        for place in ({}, {"beyond": middle}, {"beyond": middle, "reverse": True}):
            rows, pages = pages_read(**filters, **place)
            assert rows == 51
            assert pages < PAGES, (filters, place)
    Operation.objects.filter(pk=oldest).update(
        state="cancelled", finished_at="2026-01-01T00:00:00Z", due_at=None
    )
    few = [{"kind": OTHER}, {"state": "cancelled"}, {"kind": OTHER, "state": "cancelled"}]
    for filters in few:
        rows, pages = pages_read(**filters)
        assert rows == 1
        assert pages < PAGES, filters
    assert pages_read(state="done")[0] == pages_read(kind="scripted.fifo")[0] == 0
