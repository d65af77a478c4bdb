"""A claim reads few pages, however many other operations wait."""

import secrets
import uuid

import pytest
from django.db import connection, transaction

from operations.definitions import registry
from operations.store.claiming import claims
from tests.lab.accepting import accept, backlog, owner
from tests.lab.query_plans import explained

pytestmark = pytest.mark.slow

#: Other rows, pending or dead. A claim must not read them.
BACKLOG = 5_000
#: Pages of 8 KiB that a claim may touch. It needs 60 to 80, depending on how deep other tests have
#: made the indexes. Reading the other rows takes several hundred.
PAGES = 100


@pytest.fixture(autouse=True)
def expected_empty(db: None) -> None:
    """PostgreSQL expects that the table remains empty: it was, when its statistics were made.

    What it knows of the columns is older, since an empty table tells nothing about them: at that
    time all operations waited.
    """
    backlog(BACKLOG, user=owner(), sent=True)
    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM operations_operation")
        cursor.execute("ANALYZE operations_operation")


def pages_of_a_claim(id: uuid.UUID, kind: str = "scripted.local", *, claimed: bool = True) -> int:
    """Of the cheapest of several claims.

    The first removes what other tests left in the indexes, and one in eight tends the bookmarks.
    """
    fifo, pages = registry.get(kind).fifo, []
    for _ in range(6):
        before = transaction.savepoint_create()
        with explained() as statements:
            row = claims.claim(id, kind, claimed_by="n/1.1#x", fifo=fifo, durable=False)
        transaction.savepoint_rollback(before)
        assert (row is not None) == claimed, "the claim did not end as expected"
        (statement,) = statements
        pages.append(statement.pages)
    return min(pages)


@pytest.mark.in_ci("scripted.local--False", "scripted.fifo-known-True")
@pytest.mark.django_db
@pytest.mark.parametrize(
    ("kind", "resource", "analyzed"),
    [
        ("scripted.local", "", False),
        ("scripted.local", "", True),
        ("scripted.fifo", "young", False),
        ("scripted.fifo", "known", True),
        ("scripted.strict", "strict", True),
    ],
)
def test_a_claim_does_not_read_the_backlog(kind: str, resource: str, analyzed: bool) -> None:
    """Neither rows without a resource nor rows of its own resource, even in a new table."""
    first = accept(kind, publish=False, on=resource)
    backlog(BACKLOG, user=owner(), resource=resource, sent=True, analyze=analyzed)
    assert pages_of_a_claim(first, kind) < PAGES


@pytest.mark.release
@pytest.mark.django_db
@pytest.mark.parametrize("resource", ["", "mine"])
@pytest.mark.parametrize("analyzed", [False, True])
def test_a_claim_does_not_read_what_runs(resource: str, analyzed: bool) -> None:
    """However many other resources are busy, and also if few were when the claim was planned."""
    first = accept(publish=False, on=resource)
    backlog(BACKLOG, user=owner(), sent=True, analyze=analyzed)
    with connection.cursor() as cursor:
        cursor.execute(
            "UPDATE operations_operation SET state = 'running', epoch = 1, claimed_by = 'x', "
            "resource = id::text WHERE id <> %s",
            [first],
        )
    assert pages_of_a_claim(first) < PAGES


@pytest.mark.release
@pytest.mark.django_db
@pytest.mark.parametrize("analyzed", [False, True])
@pytest.mark.parametrize(
    ("kind", "before", "claimed"),
    [
        ("scripted.local", True, True),
        ("scripted.fifo", True, True),
        ("scripted.strict", True, False),
        ("scripted.strict", False, True),
    ],
)
def test_a_claim_does_not_read_dead_operations(
    kind: str, before: bool, claimed: bool, analyzed: bool
) -> None:
    """However many operations of its kind and resource have died, before or after it."""
    resource = secrets.token_hex(4)  # rows that another test rolled back are still in the index
    if before:
        backlog(BACKLOG, kind, user=owner(), resource=resource, state="dead", analyze=analyzed)
    id = accept(kind, publish=False, on=resource)
    if not before:
        backlog(BACKLOG, kind, user=owner(), resource=resource, state="dead", analyze=analyzed)
    assert pages_of_a_claim(id, kind, claimed=claimed) < PAGES
