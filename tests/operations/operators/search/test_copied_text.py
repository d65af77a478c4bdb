"""Whatever a list prints about a row can be pasted into its search, and finds that row."""

import html
import json
import random
import re
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from django.utils.html import strip_tags

from operations import operation, testing
from operations.admin import column_search, read_only
from operations.models import Attempt, AuditEntry, DeadLetter, Operation, ReplayRun
from operations.operators.search import argument_search
from operations.operators.tasks.describing import arguments_line
from operations.store.controls import kind_controls
from tests.lab.accepting import operator, owner
from tests.lab.durable import declare
from tests.lab.durable.bulk_runs import command
from tests.lab.staff import chief, staff
from tests.operations.admin.call_pages import LIST, found
from tests.operations.operators.dead_letters.dead import KIND, advance, dead_letter, failure
from tests.operations.operators.dead_letters.pages import CARE, GROUPS, LETTERS, read
from tests.operations.operators.dead_letters.runs import start

__all__ = ["chief", "staff"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]
AUDIT = "/admin/operations/auditentry/"
WORDS = ["ada", "4711", '"', "'", "\\", "  ", "\n", ", a=", "é😀", "<b>", "%", "(", "“x”", "\u202e"]
PLAIN = [7, -1.5, True, None, "", [], {}]
TYPED = [Decimal("19.90"), UUID(int=2**100), date(2026, 1, 2), datetime(2026, 1, 2, tzinfo=UTC)]
#: These columns have times and counts, which are not searched.
FIGURES = {"accepted", "arrived", "at", "attempts", "blocked", "expires_at", "last_24_hours"}
FIGURES |= {"last_run", "next_run", "open", "replays", "run_time", "seen"}


def any_text(chance):
    return "".join(chance.choices(WORDS, k=chance.choice([1, 4, 8, 120])))


def any_value(chance, scalars, depth=2):
    sort = chance.randrange(4 if depth else 2)
    if sort < 2:
        return any_text(chance) if sort else chance.choice(scalars)
    items = [any_value(chance, scalars, depth - 1) for _ in range(2)]
    return items if sort == 2 else dict(zip(("sku", "password"), items, strict=True))


@pytest.fixture(autouse=True)
def _patient_search(monkeypatch):
    monkeypatch.setattr(column_search, "COLUMN_TIME", 60_000)


@pytest.fixture(params=["task", "operation"])
def send(request, durable_app):
    def send(user_id: int, data: Any = None, why: str = "", token: str = "") -> None:
        raise ValueError(f"No {why} for {token}") if why else KeyError("template")

    if request.param == "task":
        return declare(durable_app, send, name="shop.send").delay
    return operation("shop.send", max_retries=0)(send).enqueue


def rows_of(client, address, **query):
    page = client.get(address, query)
    assert page.status_code == 200, query
    return [row.pk for row in page.context["cl"].result_list]


def conditions_in(sentence):
    """Each condition of a run's filter, with and without its label."""
    conditions = re.findall(r"(?:\(|; )(\w+: ([^;)]+))", sentence)
    return [text for both in conditions for text in both]


def assert_that_each_line_is_found(client, address, **query):
    """Copy each line of each cell as a browser does, and search for it."""
    table = client.get(address, query).text.partition('id="result_list"')[2].partition("<tbody>")[2]
    rows = re.findall("<tr.*?</tr>", table.partition("</tbody>")[0], re.DOTALL)
    printed = {}
    for pk, row in zip(rows_of(client, address, **query), rows, strict=True):
        for name, cell in re.findall(r'class="field-(\w+)[^>]*>(.*?)</t[dh]>', row, re.DOTALL):
            for line in re.split("</?div[^>]*>", cell) if name not in FIGURES else ():
                text = " ".join(html.unescape(strip_tags(line)).split())
                for part in (text, *(conditions_in(text) if name == "decision" else ())):
                    printed.setdefault(part, set()).add(pk)
    assert len(printed) > 2
    for text in printed.keys() - {"", "-"}:
        page = client.get(address, {**query, "q": text})
        listed = {row.pk for row in page.context["cl"].result_list}
        assert printed[text] <= listed or f"Show dead letter {text} " in page.text, text


@pytest.mark.release
def test_each_line_about_a_call_is_found(chief, send):
    chance = random.Random(1)
    send(4711)
    for number in range(3):
        send(4712 + number, any_value(chance, PLAIN), any_text(chance), "hunter2222")
    testing.drain(raise_errors=False)
    Operation.objects.update(scope="acme")
    Operation.objects.filter(pk=Operation.objects.earliest("seq").pk).update(owner=owner())
    kind = Operation.objects.earliest("seq").kind
    assert_that_each_line_is_found(chief, LIST, kind=kind)
    assert_that_each_line_is_found(chief, LIST, state="dead")
    assert_that_each_line_is_found(chief, LETTERS)
    assert_that_each_line_is_found(chief, GROUPS)


def test_each_line_of_the_other_lists_is_found(chief):
    dead_letter()
    start()
    kind_controls.change(KIND, operator(), 'It says "no"', paused=True)

    @operation("shop.report")
    def report() -> None: ...

    report.schedule("weekly", cron="0 9 * * MON")
    for name in ("auditentry", "idempotencyrecord", "schedule"):
        assert_that_each_line_is_found(chief, f"/admin/operations/{name}/")
        assert rows_of(chief, f"/admin/operations/{name}/", q="nothing like it") == []


@pytest.mark.release
def test_each_condition_of_a_run_is_found_in_the_audit_log(chief, send, monkeypatch):
    for user in (101, 1010):
        send(user)
        query = f"action=cancel&state=pending&where=user_id={user}"
        chief.post(f"{LIST}bulk/?{query}", {"reason": "By mistake"})
    assert_that_each_line_is_found(chief, AUDIT)
    first = AuditEntry.objects.filter(action="run.start").earliest("pk").pk
    assert rows_of(chief, AUDIT, q="where: user_id=101") == [first]
    monkeypatch.setattr(read_only, "PRINTED", 0)  # however old the entry is
    assert rows_of(chief, AUDIT, q="user_id=101") == [first]


def test_a_search_that_finds_an_entry_of_beat_counts_no_schedules(chief, durable_app):
    durable_app.conf.beat_schedule = {"nightly": {"task": "shop.send", "schedule": 60}}
    page = read(chief, "/admin/operations/schedule/?q=nightly")
    assert ('id="beat"' in page, "0 schedules" in page) == (True, False)
    assert "0 schedules" in read(chief, "/admin/operations/schedule/?q=weekly")


def test_a_short_name_finds_letters_and_causes_if_nothing_else_does(chief, send):
    send(1)
    testing.drain(raise_errors=False)
    letter = DeadLetter.objects.get()
    dead_letter()
    assert rows_of(chief, LETTERS, q="send") == [letter.pk]
    assert rows_of(chief, GROUPS, q="send") == [letter.signature]
    assert rows_of(chief, LETTERS, q="send", kind=KIND) == []
    other = dead_letter(how=failure("c" * 64, message="cannot send"))
    assert rows_of(chief, LETTERS, q="send") == [other.pk]
    assert rows_of(chief, GROUPS, q="send") == [other.signature]


def test_a_short_name_selects_no_letters_of_several_tasks(chief, send):
    @operation("depot.send", max_retries=0)
    def other() -> None:
        raise LookupError

    send(1)
    testing.drain(raise_errors=False)
    assert rows_of(chief, LETTERS, q="send") == [DeadLetter.objects.get().pk]
    other.enqueue()
    testing.drain(raise_errors=False)
    assert "Choose from: depot.send, shop.send." in chief.get(LETTERS, {"q": "send"}).text
    assert len(rows_of(chief, GROUPS, q="send")) == 2


@pytest.mark.in_ci("task")
def test_letters_and_causes_are_found_by_what_other_pages_print(chief, send):
    call = send(1, why="page 17")
    send(2, why="page 18")
    testing.drain(raise_errors=False)
    older, newer = DeadLetter.objects.order_by("operation__seq")
    dead_letter()
    ids = older.signature[:12], older.signature
    for text in (*ids, older.kind, "ValueError: No page 17 for", "ValueError: No page 18 for"):
        assert rows_of(chief, GROUPS, q=text) == [older.signature], text
    for text in ids:
        assert set(rows_of(chief, LETTERS, q=text)) == {older.pk, newer.pk}
    assert rows_of(chief, LETTERS, q=call.id) == [older.pk]
    for text in (*ids, call.id):
        assert rows_of(chief, LETTERS, text=text) == []
        assert rows_of(chief, LETTERS, q=text, kind=KIND) == []
    assert rows_of(chief, GROUPS, q="ValueError: No page 19 for") == []


@pytest.mark.parametrize("state", ["open", "discarded"])
def test_a_number_links_to_its_letter(chief, state):
    dead_letter(how=failure(message="timeout"))
    number = DeadLetter.objects.get().pk
    dead_letter(how=failure(message=f"status {number}0"))
    assert number not in rows_of(chief, LETTERS, q=number, state=state)
    assert f"Show dead letter {number} " in read(chief, f"{LETTERS}?q={number}&state={state}")


@pytest.mark.release
def test_one_word_of_an_error_finds_its_call_unless_it_is_a_number(chief, send):
    send(1, why="mailbox <bad.bob@shop.example> (550)")
    testing.drain(raise_errors=False)
    for word in ("mailbox", "bad.bob@shop.example"):
        assert found(chief, q=word) == {Operation.objects.get().pk}
    for part in ("mail", "bob@shop.example", "bad.bob@shop", "550"):
        assert found(chief, q=part) == set()


def test_the_remarks_beside_a_state_are_found(chief, durable_app):
    send = declare(durable_app, lambda number: number, name="shop.any").delay
    send(1), send(2)
    testing.drain()
    send(3), send(4)
    lost, _, cancelling, _ = Operation.objects.order_by("seq").values_list("pk", flat=True)
    Operation.objects.filter(state="done").update(attempts=2)
    Attempt.objects.filter(operation=lost).update(outcome="lost")
    Operation.objects.filter(pk=cancelling).update(cancel_requested=True)
    assert found(chief, q="after a lost attempt") == {lost}
    assert found(chief, q="Done after a lost attempt") == {lost}
    assert found(chief, q="cancelling") == {cancelling}


@pytest.mark.release
def test_any_arguments_are_found_whole_and_cut(durable_app):
    chance = random.Random(2)
    task = declare(durable_app, lambda a, b: (a, b), name="shop.any")
    for _ in range(100):
        task.delay(*(any_value(chance, PLAIN + TYPED) for _ in "ab"))
    for row in Operation.objects.order_by("seq"):
        line, rows = arguments_line(row), Operation.objects.filter(pk=row.pk)
        for text in (line, *(f"{line[:end]}…" for end in (60, 61, 199) if end < len(line))):
            assert argument_search.find(rows, text, limit=1) == [row.pk], text


def test_a_name_and_a_value_find_only_their_calls(chief, send):
    send(4711), send(47110), send(1, 4711)
    testing.drain(raise_errors=False)
    first = Operation.objects.earliest("seq")
    assert found(chief, q="user_id=4711") == {first.pk}
    assert rows_of(chief, LETTERS, q="user_id=4711") == [first.letters.get().pk]
    calls = json.loads(command("calls", "find", "user_id=4711", "--operations", "--json"))["calls"]
    assert [call["id"] for call in calls] == [str(first.pk)]


def test_no_search_reveals_a_hidden_value(chief, send):
    send(1, why="paper", token="hunter2222")
    testing.drain(raise_errors=False)
    Attempt.objects.update(message="No paper for hunter2222")  # stored before it was hidden
    assert found(chief, q="No paper for [hidden]")
    for text in ('token="hunter2222"', 'token="hunter2…', "No paper for hunter2", "…", "[hidden]"):
        assert not found(chief, q=text), text


def test_a_decision_takes_what_the_search_has_shown(chief, send):
    send(1)
    testing.drain(raise_errors=False)
    dead_letter(how=failure(message="after a KeyError")), dead_letter()
    by_type, by_message, _ = DeadLetter.objects.order_by("pk").values_list("pk", flat=True)
    assert rows_of(chief, LETTERS, text="KeyError") == [by_message]
    assert rows_of(chief, LETTERS, q="KeyError: \u2018template\u2019") == [by_type]
    link = re.search(r'href="(decide/\?action=replay.*?)"', read(chief, f"{LETTERS}?q=KeyError"))
    chief.post(LETTERS + html.unescape(link[1]), CARE)
    run = advance(ReplayRun.objects.get())
    assert set(run.items.values_list("letter", flat=True)) == {by_type, by_message}


def test_a_search_says_which_columns_took_too_long(monkeypatch):
    monkeypatch.setattr(column_search, "COLUMN_TIME", 50)
    slow = Operation.objects.extra(where=["(SELECT pg_sleep(60)) IS NOT NULL"])
    search = column_search.ColumnSearch(slow, "KeyError")
    assert not search.matches()
    assert "too many calls to search by task or error" in search.remarks[0]
