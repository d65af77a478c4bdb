"""On asyncpg and uvloop, without the ORM. It takes 100 jobs at once, and runs each by itself."""

import os

import asyncpg
import uvloop
from pgqueuer import AsyncpgPoolDriver, PgQueuer, Queries

from tests.bench.shop import BATCH, CUSTOMERS
from tests.bench.shop.work import count_job

_URL = os.environ["DATABASE_URL"]
_INSERT = """
INSERT INTO shop_order (user_id, sku, quantity, status, created_at)
VALUES ($1, 'step', 1, 'pending', now())
"""


async def _no_reset(_connection):
    """The pool would otherwise add a round trip to each job."""


def _with_pool(function):
    async def main():
        async with asyncpg.create_pool(_URL, min_size=1, max_size=5, reset=_no_reset) as pool:
            await function(pool)

    uvloop.run(main())


def install():
    _with_pool(lambda pool: Queries(AsyncpgPoolDriver(pool)).install())


def send_all(job, numbers):
    columns = [job] * len(numbers), [b"%d" % number for number in numbers], [0] * len(numbers)
    _with_pool(lambda pool: Queries(AsyncpgPoolDriver(pool)).enqueue(*columns))


async def _work(pool):
    queuer = PgQueuer.from_asyncpg_connection(await asyncpg.connect(_URL))

    @queuer.entrypoint("record")
    async def record(job):
        await pool.execute(_INSERT, 1 + int(job.payload) % CUSTOMERS)
        count_job()

    await queuer.run(batch_size=BATCH, max_concurrent_tasks=4 * BATCH)


def work():
    _with_pool(_work)
