"""An async task that notifies its partners at once, and records each so that a retry skips it.

In an order's first run, one partner refuses, and the others are slow.
"""

import asyncio
import os
import uuid

from celery import Celery
from django.conf import settings
from django.db import OperationalError

from locks import LeaseLost, leased
from operations.celery import make_durable
from tests.own_worker.project.shop.notes import is_first_time, note, read_notes

app = Celery("shop", broker=settings.SEKALI_REDIS_URL)
make_durable(app)

PARTNERS = "abc"


@app.task(
    autoretry_for=(ConnectionError, OperationalError, LeaseLost),
    max_retries=None,
    default_retry_delay=0.5,
    sekali={"rerun_lost": True},
)
@leased("order:{order}", ttl=5)
async def announce(order):
    from django.contrib.auth.models import Group

    from operations.running.attempts import abandoned

    if "NO_GUARD" in os.environ:
        abandoned.Work._cancel = lambda _: 0
    run, is_first = uuid.uuid4().hex, is_first_time(order)
    note("began", order, run)

    def has_later_run():
        return any(each[:2] == ["began", order] and each[2] != run for each in read_notes())

    async def notify(partner):
        if await Group.objects.filter(name=f"{order} {partner}").aexists():
            return
        await asyncio.sleep(0.1)
        if is_first and partner == "a":
            raise ConnectionRefusedError
        while is_first and not has_later_run():  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        note("mail", order, run)
        await Group.objects.acreate(name=f"{order} {partner}")

    await asyncio.gather(*map(notify, PARTNERS))


def send(orders):
    for order in orders:
        announce.delay(order)
