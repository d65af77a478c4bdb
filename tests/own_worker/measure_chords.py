"""Prints what large chords cost, beside plain Celery. No suite collects this file::

.venv/bin/pytest -s tests/own_worker/measure_chords.py
"""

import psutil
import psycopg
import pytest

from tests.lab.waiting import wait_until

_DISK = """
SELECT pg_database_size(current_database()), pg_total_relation_size('operations_chordpart')
"""


def cpu(processes):
    return sum(sum(process.cpu_times()[:4]) for process in processes)


def family(pid):
    return [psutil.Process(pid), *psutil.Process(pid).children(recursive=True)]


@pytest.mark.timeout(900)
@pytest.mark.parametrize("stage", ["absent", "durable"])
@pytest.mark.parametrize("parts", [1_000, 10_000])
def test_cost(new_shop, locks, stage, parts):
    shop = new_shop(stage, DJANGO_SETTINGS_MODULE="mysite.chord_settings", RESULTS=locks.url)
    worker = shop.worker("-c 2")
    with psycopg.connect(shop.database, autocommit=True) as session:
        postgres = psutil.Process(session.info.backend_pid).ppid()

        def read():
            disk, results = session.execute(_DISK).fetchone()
            return {
                "worker CPU s": cpu(family(worker.pid)),
                "PostgreSQL CPU s": cpu(family(postgres)),
                "worker MB": sum(each.memory_info().rss for each in family(worker.pid)) / 1e6,
                "disk MB": disk / 1e6,
                "of which results": results / 1e6,
            }

        before = read()
        caller = shop.evaluate("shop.chords", f"send_large({parts})")
        wait_until(lambda: shop.notes("body"), 800, every=0.5)
        used = caller | {name: value - before[name] for name, value in read().items()}
    assert shop.notes("body") == [["large", list(range(parts))]]
    print("\nCOST", stage, parts, {name: round(each, 1) for name, each in used.items()})  # noqa: T201
