"""``erase_user --text`` matches what users have stored, and never the structure around it."""

import json
import re
import traceback
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest
from celery import chain, chord

from operations import operation
from operations.models import Operation
from operations.operators.dead_letters import groups
from operations.operators.erasure import own_structure, text_search
from operations.operators.erasure.personal_text import PersonalText
from operations.testing import drain
from tests.operations.operators.dead_letters.runs import start
from tests.operations.operators.erasure.erasing import ERIN, OTHER, erase

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]


@pytest.fixture
def echo(database, durable_app, broker):
    durable_app.conf.result_backend = broker.url

    @durable_app.task(name="t.echo", shared=False, bind=True, max_retries=1, default_retry_delay=0)
    def echo(self, *args, fails=False, **kwargs):
        if fails:
            raise self.retry(exc=KeyError(1))

    return echo


@pytest.fixture
def stored(echo):
    """Calls of many sorts, in which no word of the project has six letters."""

    @operation("t.sum", atomic=False)
    def add(claim, price: Decimal, at: datetime) -> Decimal:
        claim.progress(1, 2)
        claim.step("one", lambda: price)
        claim.sleep("rest", 3600)
        return price

    now = datetime.now(UTC)
    add.enqueue(Decimal(1), now)
    add.schedule("day", every=timedelta(days=1), arguments={"price": Decimal(1), "at": now})
    echo.delay(now, Decimal(1), fails=True)
    chord([echo.s(1), echo.s(2)], echo.s()).delay()
    drain(raise_errors=False)
    groups.count_changes()
    start()
    links = {"link": chord([echo.s(1)], echo.s()), "link_error": echo.s().set(queue="celery")}
    echo.apply_async(["\0"], {"b": 1, "aa": 2}, countdown=60, expires=600, time_limit=9, **links)
    chain(echo.s(), echo.s()).delay()


def keys_in(value):
    """The keys of all objects, also of those in JSON texts."""
    if isinstance(value, str) and value.startswith("{"):
        value = json.loads(value)
    if isinstance(value, dict):
        return {*value, *keys_in(list(value.values()))}
    return set().union(*map(keys_in, value)) if isinstance(value, list) else set()


def places_of(word):
    hits = text_search.search(PersonalText([word]))
    return {f"{hit.table._meta.model_name}.{column}" for hit in hits for column in hit.columns}


@pytest.mark.usefixtures("stored")
def test_no_stored_key_matches():
    rows = [list(row) for table in text_search.tables() for row in table.objects.values_list()]
    words = {word for key in keys_in(rows) for word in re.findall(r"\w{6,}", key)}
    assert words >= {"celery", "sekali", "retries", "immutable", "header", "decimal", "__type__"}
    words |= {"Celery", "application", "datetime", "pending", "Traceback"}
    assert {word: places for word in words if (places := places_of(word))} == {}
    assert erase("--text", "Celery").startswith("Erased the text in 0 calls.\n")


def test_the_same_words_match_wherever_a_user_has_put_them(echo):
    def call(*args, **options):
        return echo.apply_async(args, **options).id

    word = "Celery"
    calls = [
        call(word),
        call({word: 1}),
        call({"task": word, "queue": 1}),
        call(json.dumps({"celery": 1})),
        call(f"{word}\0"),
        call(kwargs={"queue": word}),
        call(headers={"customer": {word: 1}}),
        call(shadow=word),
        call(link=echo.s(word)),
        call(link=chord([echo.s(origin=word)], echo.s())),
        call(link_error=echo.s().set(headers={"customer": word})),
    ]
    call("Carrot")
    hits = text_search.search(PersonalText([word]))
    assert sorted(Operation.objects.get(pk=hit.call).task_id for hit in hits) == sorted(calls)


def test_an_address_or_a_quotation_matches_also_where_our_structure_would_be(echo):
    frame = f'Traceback (most recent call last):\n  File "a.py", line 1, in b\n    send("{ERIN}")'
    calls = [
        echo.apply_async(reply_to=ERIN),
        echo.apply_async(headers={ERIN: 1}),
        echo.apply_async([frame]),
        echo.apply_async(['{"customer": 4711}']),
    ]
    hits = text_search.search(PersonalText([ERIN, '"customer": 4711']))
    assert len({hit.call for hit in hits if hit.columns}) == len(calls)


def test_a_fraction_in_a_json_text_is_found():
    assert PersonalText(["52.520010"]).is_in('{"latitude": 52.520010}')


def test_the_message_of_a_traceback_is_found_between_its_frames():
    error = ExceptionGroup("Both", [KeyError(ERIN)])
    for each in (error.exceptions[0], error):
        with pytest.raises(type(each)):
            raise each
        assert PersonalText([ERIN]).is_in("".join(traceback.format_exception(each)))


def test_every_listed_column_exists():
    columns = {
        table._meta.model_name: {field.name for field in table._meta.fields}
        for table in text_search.tables()
    }
    for table, shapes in own_structure._COLUMNS.items():
        assert shapes.keys() <= columns[table]


def test_a_dry_run_names_the_tasks_and_what_stays(echo):
    @operation("t.note")
    def note(address: str) -> str:
        return address

    for _ in range(2):
        note.enqueue(ERIN)
    similar = note.enqueue(OTHER)
    drain()
    echo.delay(ERIN)
    note.schedule("hers", every=timedelta(days=1), arguments={"address": OTHER})
    said = erase("--text", ERIN, "--dry-run")
    assert "Calls that match:\n  t.note: 2 to empty\n  t.echo: 1 to leave\n" in said
    assert f"there:\n  call {similar.id}\n  schedule hers in operations_storedschedule\n" in said
    assert not Operation.objects.filter(payload={})
