"""What idle workers cost PostgreSQL. Run it with ``-m release -s`` to see the figures."""

import time

import pytest

from tests.operations.fleet.test_real_nodes import use_defaults

pytestmark = pytest.mark.slow

SECONDS = 20
#: A local setting travels with the statement that it is for.
_USE = """
SELECT sum(calls)::int, (SELECT count(*) FROM pg_stat_activity WHERE datname = %(name)s)
FROM pg_stat_statements WHERE dbid = (SELECT oid FROM pg_database WHERE datname = %(name)s)
  AND NOT starts_with(query, 'SET LOCAL') AND NOT starts_with(query, 'SELECT set_config')
"""


@pytest.mark.release
@pytest.mark.timeout(600)
def test_twelve_idle_workers_cost_little_more_than_one(site, lab):
    use_defaults(site)
    rates, database = {}, {"name": site.env["PGDATABASE"]}
    with lab.postgres.connect() as session:
        session.execute("CREATE EXTENSION IF NOT EXISTS pg_stat_statements")
        for count in (1, 4, 12):
            while len(site.started) < count:
                site.worker(f"-c 1 -n {len(site.started)}@h")
            time.sleep(2)
            before, _ = session.execute(_USE, database).fetchone()
            time.sleep(SECONDS)
            after, held = session.execute(_USE, database).fetchone()
            rates[count] = (after - before) / SECONDS
            print(f"{count} workers: {rates[count]} statements/s, {held} connections")  # noqa: T201
    assert rates[12] < 2 * rates[1]
