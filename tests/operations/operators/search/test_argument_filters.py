"""A filter by argument selects what its author means, or says what it has left out."""

import inspect
import json
from functools import partial, wraps

import pytest
from django.core.management import CommandError
from django.db import transaction

from locks import leased
from operations import Refused, operation, testing
from operations.celery.calls import arguments
from operations.formats.choices import BulkAction
from operations.models import Operation, ReplayRun
from operations.operators.bulk_actions import call_filter, run_preview, stored
from operations.operators.search.filter_remarks import remarks
from tests.lab.commands import command
from tests.lab.durable import declare
from tests.lab.durable.bulk_runs import states
from tests.lab.durable.console_tasks import preview
from tests.lab.staff import chief, staff
from tests.operations.admin.call_pages import LIST, confirm, found
from tests.operations.operators.dead_letters.dead import advance
from tests.operations.operators.dead_letters.pages import LETTERS, read

__all__ = ["chief", "staff"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]


@pytest.fixture
def task(durable_app):
    return partial(declare, durable_app, name="shop.ship")


def remarks_on(name, text):
    return " ".join(remarks(Operation.objects.all(), [], [(name, text)]))


def supplying(function, *supplied):
    return wraps(function)(lambda *args, **kwargs: function(*supplied, *args, **kwargs))


def with_client(function):
    return wraps(function)(lambda *args, **kwargs: function(*args, client="http", **kwargs))


def notify(shop, note, client):
    raise ConnectionError


def ship(carrier, shop, parcel=None):
    pass


@pytest.mark.parametrize("args", [[5], [9, 5]])
def test_no_position_is_guessed_under_a_decorator(task, args):
    shipping = task(supplying(ship, "post"))
    shipping.delay(*args)
    assert "cancel: 0" in preview("shop=5")
    assert "Not selected: 1 call of shop.ship" in remarks_on("shop", "5")
    shipping.delay(shop=5)
    assert "cancel: 1" in preview("shop=5")


def test_moved_arguments_are_shown_and_edited_without_names(task):
    shipping = task(supplying(ship, "post"))
    shipping.delay(5)
    payload = Operation.objects.get().payload
    assert arguments.by_name(shipping, payload) == {"*args": [5]}
    assert arguments.replaced(shipping, payload, {"*args": [6]})["args"] == [6]


@pytest.mark.quick
@pytest.mark.parametrize(
    ("decorator", "args", "condition"),
    [
        (transaction.atomic, ["post", 5], "shop=5"),
        (supplying, ["post", 5, 1], "shop=5"),
        (supplying, ["post", 5], "carrier=post"),
    ],
)
def test_a_certain_position_keeps_its_name(task, decorator, args, condition):
    task(decorator(ship)).delay(*args)
    assert "cancel: 1" in preview(condition)


def test_a_decorator_above_a_lease_leaves_the_positions_in_doubt(task):
    locked = leased("shop:{shop}", ttl=30)(ship)
    task(supplying(locked, "post")).delay(9, 5)
    assert "cancel: 0" in preview("shop=5")
    assert not arguments.is_decorated(task(locked, name="shop.locked"))


@pytest.mark.parametrize("way", ["command", "admin"])
def test_an_operator_confirms_the_names_under_a_harmless_decorator(task, chief, way):
    shipping = task(supplying(ship))
    shipping.delay("post", 5), shipping.delay(5, 9)
    if way == "command":
        assert "--confirm-names" in preview("shop=5")
        command(
            "sekali", "calls", "bulk-cancel", "*", "--where=shop=5", "--confirm-names", "--reason=r"
        )
    else:
        assert "confirm_names=yes" in read(chief, f"{LIST}?where=shop=5")
        assert "may move its arguments" in read(chief, f"{LIST}?q=shop=5")
        page = chief.get(f"{LIST}?where=shop=5&confirm_names=yes")
        assert (page.context["cl"].result_count, page.context["cl"].remarks) == (1, [])
        confirm(chief, f"action=cancel&{page.context['cl'].bulk_query}")
    assert states() == ["cancelled", "pending"]
    assert "confirm_names" not in ReplayRun.objects.get().selection, "0.9.0 would not read it"


def test_names_are_confirmed_for_dead_letters_too(task, chief):
    task(supplying(lambda carrier, shop, parcel=0: carrier / shop / parcel)).delay(1, 5)
    testing.drain(raise_errors=False)
    assert "one of them has carrier=1, shop=5." in read(chief, f"{LETTERS}?where=shop=5")
    command("sekali", "dead-letters", "replay", "--where=shop=5", "--confirm-names", "--reason=r")
    assert advance(ReplayRun.objects.get()).in_progress == 1


def test_a_call_that_does_not_fit_has_no_names_to_confirm(task):
    task(supplying(ship, "post")).delay(5)
    said = command(
        "sekali", "calls", "bulk-cancel", "shop.ship", "--where=shop=5", "--confirm-names"
    )
    assert "cancel: 0" in said
    assert "Not selected: 1 call" in said


@pytest.mark.parametrize("way", ["command", "admin"])
@pytest.mark.parametrize("lease", [leased("shop:{shop}", ttl=30), lambda function: function])
def test_names_are_confirmed_if_a_decorator_supplies_a_keyword(task, chief, way, lease):
    shipping = task(with_client(lease(notify)), typing=False)
    shipping.delay(5, "long " * 2000), shipping.delay(9, 5)
    said = preview("shop=5")
    assert "cancel: 0" in said
    assert "--confirm-names" in said
    if way == "command":
        said = command(
            "sekali", "calls", "bulk-cancel", "*", "--where=shop=5", "--confirm-names", "--reason=r"
        )
        assert "Not selected" not in said
    else:
        assert "confirm_names=yes" in read(chief, f"{LIST}?where=shop=5")
        page = chief.get(f"{LIST}?where=shop=5&confirm_names=yes")
        confirm(chief, f"action=cancel&{page.context['cl'].bulk_query}")
    assert states() == ["cancelled", "pending"]


def test_a_replay_of_calls_in_doubt_names_the_remedy_which_works(task):
    failing = task(with_client(notify), typing=False)
    failing.delay(5, 1), failing.delay(9, 5)
    testing.drain(raise_errors=False)
    with pytest.raises(CommandError, match=r"one of them has shop=5, note=1\..*--confirm-names"):
        command(
            "sekali", "calls", "bulk-run-again", "*", "--state=dead", "--where=shop=5", "--reason=r"
        )
    command("sekali", "dead-letters", "replay", "--where=shop=5", "--confirm-names", "--reason=r")
    assert advance(ReplayRun.objects.get()).in_progress == 1


def test_a_loop_in_doubt_is_mentioned_too(task):
    task(with_client(notify), typing=False).starmap([(5, 1)]).delay()
    assert "one of them has shop=5, note=1." in preview("shop=5")
    said = command(
        "sekali", "calls", "bulk-cancel", "shop.ship", "--where=shop=5", "--confirm-names"
    )
    assert "cancel: 1" in said


def test_a_preview_that_stops_early_still_mentions_the_doubt(task):
    shipping = task(supplying(ship))
    shipping.delay("post", 5), shipping.delay("post", 5)
    calls = call_filter.parse([], {}, ["shop=5"])
    (remark,) = run_preview.preview(BulkAction.CANCEL, calls, call_filter.Limits(rows=1)).remarks
    assert "--confirm-names" in remark


@pytest.mark.parametrize("text", ["O\u2019Brien", "“O\u2019Brien”"])
def test_a_curly_apostrophe_is_straight_in_a_search_and_gets_a_remark_in_a_filter(
    task, chief, text
):
    def counts():
        calls = json.loads(command("sekali", "calls", "find", text, "--json"))["calls"]
        searches = {"q": text}, {"q": f"shop={text}"}
        return {len(calls), *(len(found(chief, **search)) for search in searches)}

    shipping = task(ship)
    shipping.delay("post", "O'Brien"), shipping.delay("post", "O'Brien")
    assert "Not selected: 2 calls whose shop has straight quotes" in preview(f"shop={text}")
    with pytest.raises(CommandError, match="No such call is waiting"):
        command("sekali", "calls", "bulk-cancel", "*", f"--where=shop={text}", "--reason=r")
    assert counts() == {2}
    shipping.delay("post", "O\u2019Brien")
    assert "cancel: 1" in preview(f"shop={text}")
    assert counts() == {1}


def test_a_filter_that_keeps_its_curly_quotes_mentions_the_straight_ones(task):
    shipping = task(ship)
    shipping.delay("O\u2019Brien", 1), shipping.delay("post", "O'Brien")
    said = preview("shop=O\u2019Brien")
    assert "cancel: 0" in said
    assert "Not selected: 1 call whose shop has straight quotes" in said


def test_dead_letters_are_found_by_a_curly_apostrophe_but_a_run_keeps_its_spelling(task):
    def fail(shop):
        raise ValueError(f"shop={shop}")

    failing, option = task(fail), "--text=shop=O\u2019Brien"
    failing.delay("O'Brien")
    testing.drain(raise_errors=False)
    assert len(json.loads(command("sekali", "dead-letters", "list", option, "--json"))) == 1
    assert "O'Brien" in command("sekali", "dead-letters", "list", option)
    run = ReplayRun(action="replay", collected=False, filter={"text": "shop=O\u2019Brien"})
    assert not stored.selection_of(run).letters.letters().exists()


@pytest.mark.parametrize("text", ["“north”", "„north“", "\u2018north\u2019"])
def test_curly_quotes_are_straight_unless_a_call_has_them(task, chief, text):
    shipping = task(ship)
    shipping.delay("post", "north"), shipping.delay("post", "north")
    assert "cancel: 2" in preview(f"shop={text}")
    assert len(found(chief, q=text)) == len(found(chief, q=f"shop={text}")) == 2
    shipping.delay("post", text)
    assert "cancel: 1" in preview(f"shop={text}")


def test_a_decorator_can_say_what_callers_pass(task):
    wrapper = supplying(ship, "post")
    wrapper.__signature__ = inspect.signature(partial(ship, "post"))
    task(wrapper).delay(9, 5)
    assert "cancel: 1" in preview("shop=9")
    assert "cancel: 0" in preview("shop=5")


@pytest.mark.parametrize("text", ["5, 6", "5 or 6", "5,", "#5", "5, parcel=1"])
def test_several_values_are_refused_unless_a_call_has_that_text(task, text):
    shipping = task(ship)
    shipping.delay("post", 5, 1)
    with pytest.raises(CommandError, match="put it in quotes"):
        preview(f"shop={text}")
    assert "cancel: 0" in preview(f'shop="{text}"')
    shipping.delay("post", text)
    assert "cancel: 1" in preview(f"shop={text}")


def test_false_is_found_in_upper_case_unless_it_is_quoted(task):
    task(ship).delay("post", False)
    assert "cancel: 1" in preview("shop=FALSE")
    assert "cancel: 0" in preview('shop="FALSE"')


def test_calls_that_leave_out_the_argument_are_counted(task):
    shipping = task(ship)
    shipping.delay("its arguments will be erased", 1, 1)
    testing.drain()
    shipping.delay("post", 1, None)
    shipping.delay("post", 2, parcel=None)
    assert remarks_on("parcel", "None") == ""
    shipping.delay("post", 3)
    assert remarks_on("parcel", "None") == "Not selected: 1 call that left parcel at its default."


@pytest.mark.quick
def test_one_search_finds_calls_and_operations_in_every_state(task, chief):
    @operation("shop.weigh", max_retries=0)
    def weigh(parcel: int, grams: int) -> float:
        if grams < 0:
            raise Refused("negative", "A parcel has a weight.")
        return 1 / grams

    for grams in (1, 0, -1):
        weigh.enqueue(5150, grams)
    other = weigh.enqueue(51500, 1)
    testing.drain(raise_errors=False)
    weigh.enqueue(5150, 2)
    task(ship).delay("post", 1, 5150)
    wanted = Operation.objects.exclude(pk=other.id)
    assert {row.state for row in wanted} == {"done", "dead", "failed", "pending"}
    assert found(chief, q="5150") == {row.pk for row in wanted}
    for options, count in (([], 1), (["--operations"], 5)):
        calls = json.loads(command("sekali", "calls", "find", "5150", "--json", *options))["calls"]
        assert [call["arguments"]["parcel"] for call in calls] == [5150] * count
