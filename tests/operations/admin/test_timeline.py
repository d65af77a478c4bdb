"""The timeline on the page of an operation."""

import html
import io
import json
import random
import re
import time
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest
from django.core.management import call_command
from django.db import connection
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext
from pydantic import BaseModel, SecretStr

from operations import Refused, operation, testing
from operations.admin import timeline
from operations.admin.timeline import TimeAxis
from operations.models import Attempt, Operation, Step
from operations.operators.diagnostics.figures.event_text import as_texts
from tests.operations.operators.dead_letters.pages import read

pytestmark = [pytest.mark.slow, pytest.mark.django_db, pytest.mark.usefixtures("own_kinds")]
LIST = "/admin/operations/operation/"
DAY = timedelta(days=1)
START = datetime(2026, 1, 1, tzinfo=UTC)


class Account(BaseModel):
    host: str
    pin: SecretStr


def page_of(client, handle):
    """Only the timeline, since the page also shows the payload."""
    page = read(client, f"{LIST}{handle.id}/change/")
    return page.partition('class="card timeline"')[2].partition("<h2")[0]


def rows_of(client, handle):
    drawn = client.get(f"{LIST}{handle.id}/change/").context["timeline"]["rows"]
    return [
        " ".join(filter(None, ("-" * one["depth"], row.label, row.name, row.outcome)))
        for one in drawn
        for row in [one["row"]]
    ]


def at(seconds):
    return START + timedelta(seconds=seconds)


def test_each_attempt_step_and_wait_is_one_row(chief):
    failures = [ConnectionError("<b>down</b>")]

    def send(_key):
        if failures:
            raise failures.pop()

    @operation("shop.ship", atomic=False, retry_backoff=DAY)
    def ship(claim) -> None:
        claim.step("reserve", lambda: None)
        claim.call("label", send)
        claim.sleep("pause", DAY)
        try:
            claim.wait_for("receipt", DAY)
        except TimeoutError:
            claim.step("remind", lambda: None)

    handle = ship.enqueue()
    assert rows_of(chief, handle) == ["Accepted", "Queued"]
    testing.drain(raise_errors=False)
    assert rows_of(chief, handle)[-1] == "Delayed"
    testing.drain(skip_waits=True)
    assert rows_of(chief, handle)[-1] == "Wait for receipt waiting"
    testing.drain(time_out=True)

    assert rows_of(chief, handle) == [
        "Accepted",
        "Attempt retry",
        "- Step reserve",
        "Call label",
        "Sleep pause",
        "Wait for receipt timed out",
        "Attempt done",
        "- Step remind",
    ]
    page = page_of(chief, handle)
    assert "ConnectionError: &lt;b&gt;down" in page
    assert "style=" not in page, "the content policy would block it"


def test_repeats_of_one_error_are_folded(chief, monkeypatch):
    messages = ["down"] * 5 + ["busy"] + ["down"] * 4

    @operation("shop.ask", autoretry_for=[OSError], max_retries=20)
    def ask() -> None:
        if messages:
            raise OSError(messages.pop(0))

    handle = ask.enqueue()
    testing.drain(skip_waits=True)
    one, done = "Attempt retry", "Attempt done"
    assert rows_of(chief, handle)[1:] == [
        "4 attempts retry",
        one,
        one,
        "3 attempts retry",
        one,
        done,
    ]
    rows, _, legend = page_of(chief, handle).partition("legend")
    assert rows.count('<rect class="state-dead"') == 10
    colours = re.compile(r'<rect class="state-(\w+)"')
    assert set(colours.findall(rows)) == set(colours.findall(legend))
    monkeypatch.setattr(timeline, "ENDS", 3)
    assert rows_of(chief, handle)[1:] == ["2 attempts retry", one, one, one, done]


def test_folded_attempts_show_their_run_time_without_the_waits():
    starts = START, START + DAY
    runs = [timeline.Row("Attempt", start, start + timedelta(seconds=2)) for start in starts]
    assert timeline.Row("2 attempts", START, runs[-1].end, repeats=runs).took == "4 s"


def test_the_legend_does_not_blame_workers_for_a_held_call(chief):
    @operation("shop.ask")
    def ask() -> None:
        pass

    call_command("sekali", "tasks", "pause", "shop.ask", "--reason=An outage")
    legend = page_of(chief, ask.enqueue()).partition("legend")[2].partition("</p>")[0]
    assert re.findall(r"</svg>([^<]+)", legend) == ["Queued"]


def test_a_caught_error_is_shown_without_personal_values(staff):
    @operation("shop.pay", atomic=False, personal=["name"])
    def pay(claim, name: str) -> None:
        def by_card(_key):
            raise ValueError(f"No card for {name}, token=abcdef \0\ud800")

        try:
            claim.call("card", by_card)
        except ValueError:
            claim.call("debit", len)

    handle, viewer = pay.enqueue("Lovelace"), staff("view_operation")
    testing.drain()
    assert rows_of(viewer, handle)[2:] == ["- Error in card, try 1 caught", "- Call debit"]
    printed = io.StringIO()
    call_command("sekali", "calls", "show", str(handle.id), stdout=printed)
    assert "ValueError: [hidden]" in page_of(viewer, handle)
    for text in (page_of(staff("view_operation", "view_sensitive"), handle), printed.getvalue()):
        assert "ValueError: No card for [hidden], token=[hidden]" in text


def test_the_command_shows_the_traceback_of_each_failed_attempt():
    @operation("shop.greet", personal=["name"], autoretry_for=[ValueError], max_retries=1)
    def greet(name: str) -> None:
        raise ValueError(f"Nobody is called {name}")

    handle = greet.enqueue("Lovelace")
    testing.drain(skip_waits=True, raise_errors=False)
    call_command("sekali", "calls", "show", str(handle.id), stdout=(printed := io.StringIO()))
    text = printed.getvalue()
    assert (
        text.count(", in greet\n") == text.count("    | ValueError: Nobody is called [hidden]") == 2
    )
    assert "Lovelace" not in text
    call_command(
        "sekali", "calls", "show", str(handle.id), "--json", stdout=(printed := io.StringIO())
    )
    events = json.loads(printed.getvalue())[0]["history"]
    with_traceback = [event["what"] for event in events if "traceback" in event]
    assert with_traceback == ["attempt ended: retry", "dead letter"]


def test_a_step_lasts_from_before_its_function_until_after_it():
    moments = []

    def note(*_):
        moments.append(Operation.objects.values_list(Now(), flat=True).get())
        time.sleep(0.01)
        moments.append(Operation.objects.values_list(Now(), flat=True).get())

    def fail():
        note()
        raise OSError

    @operation("shop.work", atomic=False)
    def work(claim) -> None:
        with suppress(OSError):
            claim.step("a", fail)
        claim.step("b", note)
        claim.call("c", note)

    work.enqueue()
    testing.drain()
    steps = Step.objects.order_by("pk")
    for step, began, ended in zip(steps, moments[::2], moments[1::2], strict=True):
        assert step.finished_at - step.started_at >= ended - began


def test_a_soft_time_limit_that_the_handler_swallowed_is_shown(chief):
    @operation("shop.hurry")
    def hurry() -> None:
        pass

    handle = hurry.enqueue()
    testing.drain()
    Attempt.objects.update(details={"soft_time_limit": 30})
    assert "soft_time_limit of 30 s" in page_of(chief, handle)


def test_a_cancelled_wait_ends_with_its_operation(chief):
    @operation("shop.nap", atomic=False)
    def nap(claim) -> None:
        claim.sleep("night", DAY)

    handle = nap.enqueue()
    testing.drain()
    handle.cancel()
    testing.drain()
    assert "Sleep night interrupted" in rows_of(chief, handle)


def test_results_need_a_permission_and_hide_secrets_and_personal_values(chief, staff, monkeypatch):
    # The page shows no part of an encrypted result, but a stored secret may be in plain text.
    monkeypatch.setattr("operations.definitions.step_secrets.protect", lambda text: text)

    @operation("shop.greet", atomic=False, personal=["name", "number"])
    def greet(claim, name: str, number: int) -> None:
        claim.step(f"price for {name}", lambda: {"total": Decimal("9.50"), "number": number})
        claim.call("login", lambda _: {"password": "hunter2", "text": f"Dear {name}"})
        claim.call("connect", lambda _: Account(host="example.org", pin=SecretStr("opensesame")))
        claim.step("long", lambda: "x" * timeline.LONGEST_RESULT)

    handle = greet.enqueue('Adalbert "Löwe"', 987_654_321)
    testing.drain()
    shown = html.unescape(page_of(chief, handle))
    for text in ('"total": "9.50"', "Dear [hidden]", "example.org", "(4,002 characters)"):
        assert text in shown
    for text in ("Adalbert", "987654321", "hunter2", "opensesame"):
        assert text not in shown
    # With its quotes, since a time or the width of a bar may have the same digits.
    assert '"9.50"' not in html.unescape(page_of(staff("view_operation"), handle))


def test_children_are_counts_that_link_to_their_lists(chief):
    @operation("shop.pack")
    def pack(number: int) -> None:
        if not number:
            raise Refused("empty")

    @operation("shop.pack_all", atomic=False)
    def pack_all(claim) -> None:
        claim.map("parcels", pack, [{"number": number} for number in range(3)])

    handle = pack_all.enqueue()
    testing.drain()
    links = re.findall(r'href="([^"]+)">(\d+) (\w+)</a>', page_of(chief, handle))
    assert [link[1:] for link in links] == [("2", "done"), ("1", "refused")]
    for (address, count, _), state in zip(links, ("done", "failed"), strict=True):
        listed = chief.get(html.unescape(address)).context["cl"].result_list
        assert [child.state for child in listed] == [state] * int(count)


def test_an_invalidated_key_is_shown_once(chief):
    @operation("shop.fail", max_retries=1, autoretry_for=[OSError])
    def fail() -> None:
        raise OSError

    handle = fail.enqueue()
    testing.drain(skip_waits=True, raise_errors=False)
    assert Attempt.objects.update(details={"invalidated": ["stock:7"] * 3}) == 2
    assert page_of(chief, handle).count("stock:7") == 1


def test_of_many_steps_only_the_ends_are_read(chief, monkeypatch):
    @operation("shop.count", atomic=False)
    def count(claim) -> None:
        for number in range(40):
            claim.step(f"n{number}", int)

    handle = count.enqueue()
    testing.drain()
    with CaptureQueriesContext(connection) as queries:
        assert "Not shown" not in page_of(chief, handle)
    assert len(queries) < 30
    monkeypatch.setattr(timeline, "ENDS", 2)
    assert rows_of(chief, handle)[2:] == [f"- Step n{number}" for number in (0, 1, 38, 39)]
    assert "Not shown: 36 of the steps" in page_of(chief, handle)


def test_the_payload_of_an_unknown_kind_counts_as_personal(chief):
    @operation("shop.echo", atomic=False)
    def echo(claim, text: str) -> None:
        claim.step("echo", lambda: text)

    handle = echo.enqueue("Lovelace")
    testing.drain()
    assert "Lovelace" in page_of(chief, handle)
    Operation.objects.update(kind="shop.removed")
    assert "Lovelace" not in page_of(chief, handle)


def test_a_long_wait_leaves_room_for_short_work():
    work = [(at(0), at(0.1)), (at(86_400), at(86_400.3))]
    axis = TimeAxis([], work)
    first, second = (axis.place(end) - axis.place(start) for start, end in work)
    assert first > 0.2
    assert second == pytest.approx(3 * first, rel=0.001)
    assert len(axis.shortened) == 1
    assert [text for _, text in axis.labels()][::2] == ["0 s", "24 h"]


def test_a_short_wait_is_to_scale():
    axis = TimeAxis([], [(at(0), at(4)), (at(5), at(10))])
    assert (axis.place(at(5)), axis.shortened) == (0.5, [])


def test_any_moments_keep_their_order_on_the_axis():
    chance = random.Random(1)
    for _ in range(200):
        moments = sorted(at(10 ** chance.uniform(-4, 8)) for _ in range(chance.randint(1, 8)))
        work = [sorted(chance.choices(moments, k=2)) for _ in range(chance.randint(0, 3))]
        axis = TimeAxis(moments, work)
        places = [axis.place(moment) for moment in moments]
        assert places == sorted(places)
        assert (places[0], places[-1]) == (0, 1 if len(set(moments)) > 1 else 0)
        assert axis.labels()[0] == (0, "0 s")


def test_a_named_dependency_replaces_its_category():
    assert as_texts({"category": "dependency", "dependency": "crm"}) == {"dependency": "crm"}
    assert as_texts({"category": "dependency", "dependency": ""}) == {"category": "dependency"}
    assert as_texts({"category": "data", "dependency": "crm"})["category"] == "data"
