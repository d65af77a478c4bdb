import asyncio
import logging
import os
import time
from contextlib import suppress

import httpx
from asgiref.sync import sync_to_async
from django.contrib.auth.models import Group
from django.db import connection

from operations import Refused, operation

client = httpx.AsyncClient(timeout=None, trust_env=False)  # noqa: S113


async def get(url):
    return (await client.get(url)).json()


async def write(claim, refuse=False):
    await Group.objects.acreate(name=str(claim.id))
    await asyncio.sleep(0.01)
    if refuse:
        raise Refused("asked")


@operation("coroutines.steps", atomic=False)
async def steps(claim, url: str, refuse: bool = False):
    port = await claim.acall("get", lambda _key: get(url))
    claim.progress(1)
    claim.check_cancelled()
    with suppress(Refused):
        await claim.astep("write", write, claim, refuse)
    return {"port": port, "loop": [os.getpid(), id(asyncio.get_running_loop())]}


@operation("coroutines.atomic")
async def atomic(claim, url: str, refuse: bool = False):
    await Group.objects.acreate(name=str(claim.id))
    await get(url)
    if refuse:
        raise Refused("asked")


@operation("coroutines.late", soft_time_limit=3, time_limit=100, max_retries=0)
async def late(claim):
    await write(claim)
    try:
        await asyncio.Event().wait()
    finally:
        rows = await Group.objects.filter(name=str(claim.id)).acount()
        logging.getLogger(__name__).warning("cleaned up with %d", rows)


@operation("coroutines.blocks", soft_time_limit=5, time_limit=6, max_retries=0)
async def blocks_the_loop():
    time.sleep(1000)  # noqa: ASYNC251


@operation("coroutines.gathers", atomic=False, max_retries=0)
async def gathers(claim):
    async def mail():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.2)
            await Group.objects.acreate(name=str(claim.id))

    async def refuse():
        raise Refused("asked")

    await asyncio.gather(mail(), refuse())


@operation("coroutines.queries", atomic=False, soft_time_limit=3, time_limit=100, max_retries=0)
async def queries(claim):
    query = sync_to_async(lambda: connection.cursor().execute("SELECT pg_sleep(1000)"))
    try:
        await asyncio.gather(query(), query(), return_exceptions=True)
    finally:
        await Group.objects.acreate(name=str(claim.id))
