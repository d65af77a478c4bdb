"""What idle workers cost PostgreSQL. Run it with ``-m release -s`` to see the figures."""

import time

import pytest

from tests.lab.waiting import wait_until
from tests.operations.operators.fleet.examining import use_defaults

pytestmark = pytest.mark.slow

#: Some of the dispatcher's work is due once a minute, so shorter periods differ by a third.
SECONDS = 60
#: A local setting travels with the statement that it is for.
_USE = """
SELECT sum(calls)::int,
    sum(calls) FILTER (WHERE query ~ 'INSERT INTO operations_node')::int,
    sum(calls) FILTER (WHERE query ~ 'INSERT INTO operations_brokermark')::int,
    (SELECT count(*) FROM pg_stat_activity WHERE datname = %(name)s)
FROM pg_stat_statements WHERE dbid = (SELECT oid FROM pg_database WHERE datname = %(name)s)
  AND NOT starts_with(query, 'SET LOCAL') AND NOT starts_with(query, 'SELECT set_config')
"""


@pytest.mark.release
@pytest.mark.timeout(600)
def test_twelve_idle_workers_cost_little_more_than_one(site, lab):
    """Further workers only renew their rows, and one of them dispatches.

    A busy machine slows the dispatcher down, so its statements are counted for each of its rounds.
    """
    use_defaults(site)
    per_round, database = {}, {"name": site.env["PGDATABASE"]}
    with lab.postgres.connect() as session:
        session.execute("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
        for count in (1, 12):
            while len(site.started) < count:
                site.worker(f"-c 1 -n {len(site.started)}@h")
            wait_until(lambda: all(session.execute(_USE, database).fetchone()))
            *before, _ = session.execute(_USE, database).fetchone()
            time.sleep(SECONDS)
            *after, held = session.execute(_USE, database).fetchone()
            total, renewals, rounds = (
                (new - old) / SECONDS for old, new in zip(before, after, strict=True)
            )
            per_round[count] = (total - renewals) / rounds
            print(f"{count} workers: {total:.1f} statements/s, {held} connections")  # noqa: T201
    assert renewals < 5  # three workers renew every 1.25 seconds, and the others every five
    assert rounds < 1.5
    assert per_round[12] < 1.5 * per_round[1]
