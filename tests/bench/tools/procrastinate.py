import os
from functools import cache

from asgiref.sync import sync_to_async
from procrastinate.contrib.django import app

from tests.bench.shop import work

_step = sync_to_async(work.step)


@cache
def _http():
    import aiohttp  # only the workers that make calls pay for its memory

    return aiohttp.ClientSession()


async def waiting(number):
    await _step(number)
    async with _http().get(os.environ["BENCH_SERVICE"]) as response:
        await response.read()
    await _step(number)
    work.count_job()


JOBS = {job.__name__: app.task(job) for job in (work.purchase, work.noop, waiting)}


def send(job, number):
    JOBS[job].defer(number=number)
