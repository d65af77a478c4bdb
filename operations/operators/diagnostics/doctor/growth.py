"""How large the tables will get if work goes on at the rate of the last day."""

from collections.abc import Iterator

from operations.celery.tasks import declaration
from operations.celery.tasks.durability import options_of
from operations.definitions import registry
from operations.operators.diagnostics.doctor.finding import Finding
from operations.operators.diagnostics.figures import kind_history
from operations.store.database import Row, fetch_all
from sekali.conf import conf

_DAY = 86_400
#: The estimated bytes that a call takes in indexes and related rows, besides its own row.
OVERHEAD = 700
#: From this many stored calls on, a call's size is estimated from the size of the tables.
MANY = 5000

_SIZES = """
SELECT (
    SELECT sum(pg_total_relation_size(('operations_' || name)::regclass))::float8
    FROM unnest('{operation,attempt,attemptlog,idempotencyrecord,step}'::text[]) AS name
) AS bytes, pg_total_relation_size('operations_deadletter') AS letter_bytes, (
    SELECT COALESCE(NULLIF(pg_stat_get_live_tuples(oid), 0), reltuples)::float8 FROM pg_class
    WHERE oid = 'operations_operation'::regclass
) AS operations, (
    SELECT COALESCE(avg(size), 0)::float8 FROM (
        SELECT pg_column_size(o) AS size FROM operations_operation AS o ORDER BY id DESC LIMIT 200
    ) AS sample
) AS row_bytes, (
    SELECT extract(epoch FROM statement_timestamp() - LEAST(
        (SELECT min(at) FROM operations_attempttotal WHERE span = 3600) + interval '1 hour',
        (SELECT min(finished_at) FROM operations_attempt)))::float8
) AS age
"""
_LETTERS = """
SELECT kind, count(*) AS number, avg(size)::float8 AS size FROM (
    SELECT kind, created_at, 300 + pg_column_size(message) + pg_column_size(traceback) AS size
    FROM operations_deadletter WHERE state = 'open' ORDER BY id DESC LIMIT 100000
) AS letter WHERE created_at > statement_timestamp() - interval '1 day' GROUP BY kind
"""


def check_growth() -> Iterator[Finding]:
    """Estimate how large the tables will get, as advice: PostgreSQL cannot tell its free space."""
    seconds, activity = kind_history.last_day()
    if not activity:
        return
    (sizes,) = fetch_all(_SIZES, {})
    taken = f"The tables take {_size(sizes['bytes'] + sizes['letter_bytes'])}."
    # Give no estimate from less than a day, which may overstate a burst or miss a daily one.
    if (sizes["age"] or 0) < _DAY:
        yield _advice(f"{taken} Their growth can be estimated after the first day of work.")
        return
    period = min(seconds, sizes["age"])
    each = _bytes_of_an_operation(sizes)
    final = sum(one.done / period * each * _retention(kind) for kind, one in activity.items())
    ended, for_ever = sum(one.done for one in activity.values()), 0.0
    for letters in fetch_all(_LETTERS, {}):
        ended += letters["number"]
        growth = letters["number"] / period * (each + letters["size"])
        task = declaration.tasks.get(letters["kind"])
        if age := task and options_of(task).get("dead_letter_retention"):
            final += growth * (age.total_seconds() + _retention(letters["kind"]))
        else:
            for_ever += growth
    yield _advice(
        f"{taken} At the recent rate of {ended / period * _DAY:,.0f} calls a day, they will level "
        f"off at about {_size(final)}."
        + (f" Open dead letters add {_size(for_ever * 30 * _DAY)} a month." if for_ever else "")
    )


def _advice(text: str) -> Finding:
    return Finding(
        text,
        "To keep less, set retention= and dead_letter_retention= in make_durable(), retention= on "
        "a task, or SEKALI_OPERATION_RETENTION.",
        "table-size",
        advice=True,
    )


def _bytes_of_an_operation(sizes: Row) -> float:
    sampled: float = sizes["row_bytes"] + OVERHEAD
    if sizes["operations"] < MANY:
        return sampled
    # Cap the estimate, because after a large deletion the files are mostly reusable free space.
    return float(min(sizes["bytes"] / sizes["operations"], 5 * sampled))


def _retention(name: str) -> float:
    kind = registry.find(name)
    own = kind and kind.retention
    return own.total_seconds() if own else conf.SEKALI_OPERATION_RETENTION


def _size(count: float) -> str:
    for unit, length in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6)):
        if count >= length:
            return f"{count / length:,.{int(count < 10 * length)}f} {unit}"
    return f"{count / 1e3:.0f} kB"
