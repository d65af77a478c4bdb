"""Loads calls for a list, without their results and without large arguments.

A list defers the columns in ``LARGE``, and gives the rows of its page to :func:`load`.
"""

from collections.abc import Iterable, Iterator
from itertools import islice

from django.db.models import QuerySet

from operations.formats.stored_call import CANVAS, REQUEST
from operations.models import Operation

LARGE = ("payload", "validated", "result", "returned")
#: A list reads a call's arguments only if they take at most so many bytes.
LIMIT = 100_000
_BATCH = 100

# ``pg_column_size`` is the size after compression, unless it measures a copy such as ``#> '{}'``.
# ``OFFSET 0`` makes PostgreSQL measure each payload once.
_PAYLOADS = """
SELECT id, is_abridged, CASE WHEN NOT is_abridged THEN validated END AS validated,
    CASE WHEN NOT is_abridged THEN payload ELSE jsonb_build_object(
        %(request)s::text,
        jsonb_path_query_first(payload, %(path)s::jsonpath, '{}', true) - %(links)s::text[]
    ) END AS payload
FROM (
    SELECT id, payload, validated, pg_column_size(payload) > %(limit)s
        OR COALESCE(octet_length(validated), 0) > %(limit)s
        OR pg_column_size(payload #> '{}') > %(limit)s AS is_abridged
    FROM operations_operation WHERE id = ANY(%(ids)s) OFFSET 0
) AS measured
"""
_CONSTANTS = {
    "limit": LIMIT,
    "request": REQUEST,
    "path": f'strict $.{REQUEST} ? (@.type() == "object")',
    "links": list(CANVAS),
}


def load(rows: Iterable[Operation | None]) -> None:
    """Give each row its payload, with one query.

    A row with large arguments is marked ``is_abridged``, and its payload has only Celery's request.
    """
    calls = [row for row in rows if row]
    if not calls:
        return
    read = Operation.objects.raw(_PAYLOADS, _CONSTANTS | {"ids": [row.pk for row in calls]})
    found = {one.pk: one for one in read}
    for row in calls:
        # A call may have been pruned since the list's query.
        one = found.get(row.pk) or Operation(payload={})
        row.payload, row.validated, row.is_abridged = one.payload, one.validated, one.is_abridged


def each(calls: QuerySet[Operation]) -> Iterator[Operation]:
    """Yield the calls as :func:`load` leaves them."""
    rows = calls.defer(*LARGE).iterator(_BATCH)
    while batch := list(islice(rows, _BATCH)):
        load(batch)
        yield from batch
