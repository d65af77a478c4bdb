"""Async tasks that abandon work or meet a limit, and functions that call them."""

import asyncio
import threading

from asgiref.sync import sync_to_async
from clients.models import Client
from django.contrib.auth.models import Group
from django.db import connection
from django_tenants.utils import schema_context
from mysite import app

from locks import leased
from shop.notes import is_first_time, note, read_notes, wait_for, wait_for_note
from shop.scenarios import ending

FOREVER = 1000
_may_end, _background = threading.Event(), []


@app.task(autoretry_for=(ConnectionError,), default_retry_delay=0)
@leased("order")
async def announce():
    is_first = is_first_time("announce")

    def upload():
        note("announce", "upload began")
        wait_for_note("announce", "mail cancelled")
        threading.Event().wait(1)  # time for a wrong retry
        note("announce", "upload ended")

    async def mail():
        try:
            await asyncio.sleep(FOREVER)
        finally:
            note("announce", "mail cancelled")

    async def fail():
        await asyncio.to_thread(wait_for_note, "announce", "upload began")
        raise ConnectionError

    if is_first:
        await asyncio.gather(asyncio.to_thread(upload), mail(), fail())
    note("announce", "retry")


@app.task
async def look():
    return await asyncio.to_thread(lambda: connection.schema_name)


@app.task
async def occupy_threads():
    _background.extend(
        asyncio.create_task(asyncio.to_thread(_may_end.wait, 600)) for _ in range(64)
    )
    await asyncio.sleep(0)


def query(name, seconds):
    note(name, "query")
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_sleep(%s)", [seconds])


@app.task
async def mail_all(name, seconds):
    async def mail():
        await sync_to_async(query)(name, seconds)
        note(name, "mail")

    try:
        await asyncio.gather(*(mail() for _ in range(20)), return_exceptions=True)
    finally:
        await Group.objects.acreate(name=name)


@leased("account:{name}")
async def book(name):
    note("booked", name)


@app.task(sekali={"atomic": True})
async def transfer(first, second):
    await book(first)
    await asyncio.to_thread(wait_for_note, "booked", second)
    await book(second)


@app.task(sekali={"atomic": True})
def save_in_own_loop(name):
    count = asyncio.run(Group.objects.filter(name=name).acount())
    note("own loop", count)
    asyncio.run(Group.objects.acreate(name=name))


def in_own_loop():
    return [*ending(save_in_own_loop.delay("own")), Group.objects.filter(name="own").exists()]


def in_tenant():
    with connection.schema_editor() as editor:
        editor.create_model(Client)
    Client.objects.create(schema_name="north")
    with schema_context("north"):
        result = look.delay()
    return [result.get(), look.delay().get()]


def beside_busy_threads():
    occupy_threads.delay().get()
    return [look.delay().get() for _ in range(4)]


def interrupted(name, seconds, **limits):
    """Return how the call has ended, how many queries and mails it began, and if it cleaned up."""
    result = mail_all.apply_async([name, seconds], **limits)
    if not limits:
        wait_for(_is_in_query)
        result.revoke(terminate=True)
    ended = ending(result)
    has_cleaned_up = wait_for(Group.objects.filter(name=name).exists)
    return [
        *ended,
        *(read_notes().count([name, each]) for each in ("query", "mail")),
        has_cleaned_up,
    ]


def _is_in_query():
    sleeping = "SELECT FROM pg_stat_activity WHERE wait_event = 'PgSleep' AND datname = %s"
    with connection.cursor() as cursor:
        cursor.execute(sleeping, [connection.settings_dict["NAME"]])
        return cursor.rowcount


def crossed():
    return [ending(each) for each in [transfer.delay("a", "b"), transfer.delay("b", "a")]]


def revoked_chain():
    result = (look.si().set(countdown=1, expires=0.5) | look.si()).delay()
    try:
        asyncio.run(result.aget())
    except Exception as error:  # noqa: BLE001
        return type(error).__name__
