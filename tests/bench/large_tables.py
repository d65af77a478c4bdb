"""Fills Sekali's tables quickly: Sekali writes one row of each sort, and SQL copies it."""

import time

from tests.bench.side import PATIENCE
from tests.lab.waiting import poll


def scheduled_operations(count, side):
    """They are of the kind that is drained, so that no index can skip them by their kind."""
    side.call("enqueue_one", "noop", 0, 30)
    later = dict.fromkeys(("due_at", "not_before", "run_after"), "due_at + n * interval '1 s'")
    _copy(side, "operations_operation", count, id=_new_id(), kind="'bench.purchase'", **later)


def throttled_keys(count, side):
    """Each key has used up its rate for 40 to 60 minutes, and has an operation that waits."""
    for _ in range(2):
        side.call("enqueue_one", "throttled", 0)
    with side.workers():
        side.wait_for_jobs(1)
        if not poll(lambda: side.count("operations_throttledkey"), PATIENCE):
            raise RuntimeError("The second operation of a key was not throttled.")
    _copy(side, "operations_operation", count, "throttled", id=_new_id(), rate_key="n::text")
    earlier = f"interval '20 minutes' * n / {count}"
    _copy(side, "operations_ratestart", count, key="n::text", until=f"until - {earlier}")
    # The original key may be due in seconds, if it was throttled before its first start.
    lapses = f"(SELECT max(until) FROM operations_ratestart) - {earlier}"
    _copy(side, "operations_throttledkey", count, key="n::text", due_at=lapses)


def stored_schedules(count, side):
    """None is due. Each has a scope of its own, by which its operations can be told apart."""
    side.call("schedule", "noop")
    later = dict.fromkeys(("due_at", "next_at"), "next_at + n * interval '1 s'")
    _copy(side, "operations_storedschedule", count, name="n::text", scope="n::text", **later)


def _new_id():
    return f"('{time.time_ns() // 10**6:012x}' || lpad(to_hex(n), 20, '0'))::uuid"


def _copy(side, table, count, condition="true", **changed):
    """Make ``count`` rows of the one that meets the condition. ``n`` numbers the copies."""
    sql = "SELECT column_name FROM information_schema.columns WHERE table_name = %s"
    names = [name for (name,) in side.db.execute(f"{sql} AND is_identity = 'NO'", [table])]
    copies = side.db.execute(
        f"INSERT INTO {table} ({', '.join(names)}) "
        f"SELECT {', '.join(changed.get(name, name) for name in names)} "
        f"FROM {table}, generate_series(2, {count}) AS n WHERE {condition}"
    ).rowcount
    if copies != count - 1:
        raise RuntimeError(f"{table} got {copies} copies instead of {count - 1}")


def stored_responses(count, side):
    side.db.execute(
        """
        INSERT INTO operations_storedresponse
            (id, key, owner, fingerprint, status, headers, body, created_at, expires_at)
        SELECT md5(n::text)::uuid, md5(n::text), '1', repeat('f', 64), 201, '[]',
            repeat('b', 100)::bytea, now(), now() + interval '1 day'
        FROM generate_series(1, %s) AS n
        """,
        [count],
    )
