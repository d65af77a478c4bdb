"""A statement names plain parts only. Where a part repeats another, the two must agree."""

import pytest

from operations.states import acceptance, bookmarks, claims, next_up, rates, shared_sql
from operations.states.shared_sql import with_parts

DEAD = shared_sql.BLOCKED_BY_DEAD.partition("COALESCE(")[2].partition(" < o.seq")[0]
OF_KIND = bookmarks.SENT_SINCE.replace("o.kind", "%(kind)s")
OWN_PART_OF_CLAIM = next_up.CLAIM.replace(next_up.ADMITTED, "")

REPEATED = {
    "IN_LINE": (
        shared_sql.IN_LINE,
        [
            *(shared_sql.IS_DUE, shared_sql.BACKLOG, shared_sql.FILLS_WINDOW),
            *(next_up.ADMITTED, rates._ROOM),
        ],
    ),
    "LINE_ORDER": (shared_sql.LINE_ORDER, [next_up.ADMITTED, rates._THROTTLED]),
    "KIND_IS_LIMITED": (shared_sql.KIND_IS_LIMITED, [next_up.ADMITTED]),
    "an operator's limits": (
        "rate IS NOT NULL OR max_running IS NOT NULL",
        [shared_sql.KIND_IS_LIMITED, claims.IS_LIMITED, OWN_PART_OF_CLAIM],
    ),
    "the key of a rate": (
        "COALESCE(CASE WHEN %(keyed)s THEN o.rate_key END, '')",
        [rates.RATES, acceptance.ACCEPT, rates._ROOM.replace("THEN rate_key", "THEN o.rate_key")],
    ),
    "the first dead": (
        DEAD,
        [next_up.ADMITTED, next_up._WAITED_FOR.replace(shared_sql.BLOCKED_BY_DEAD, "")],
    ),
    "FIRST_SEQ": (bookmarks.FIRST_SEQ, [next_up.ADMITTED]),
    "FIRST_SLOT": (bookmarks.FIRST_SLOT, [next_up.ADMITTED]),
    "SENT_SINCE": (bookmarks.SENT_SINCE, [shared_sql.FILLS_WINDOW]),
    "SENT_SINCE of a kind": (OF_KIND, [rates._ROOM]),
}


def squeezed(sql):
    return "".join(sql.split())


@pytest.mark.parametrize(("part", "holders"), REPEATED.values(), ids=REPEATED)
def test_a_repeated_part_is_the_same(part, holders):
    assert squeezed(part)
    assert [holder for holder in holders if squeezed(part) not in squeezed(holder)] == []


def test_only_the_unwanted_parts_are_left_out():
    whole = "WITH a AS (\n    1\n), b AS (\n    (2\n) AS two\n), c AS (\n    3\n)\nSELECT"
    assert with_parts(whole, b=True, c=True) == whole
    assert squeezed(with_parts(whole, b=False, c=True)) == "WITHaAS(1),cAS(3)SELECT"
    assert squeezed(with_parts(whole, b=False, c=False)) == "WITHaAS(1)SELECT"
