"""Commands and the admin read lists and rates as people paste them, and drop nothing silently."""

import argparse

import pytest
from django.forms import ValidationError

from operations import testing
from operations.management.rate_option import per_second
from operations.models import DeadLetter, KindControl, ReplayRun
from tests.lab.commands import command as manage
from tests.lab.durable.console_tasks import push
from tests.lab.durable.typed_values import in_command, in_form

pytestmark = pytest.mark.slow
stored = pytest.mark.usefixtures("database", "locks")

__all__ = ["push"]

BARE_ROWS = ["{}, {}", "{};{};"]
FORMS = [
    *BARE_ROWS,
    "\ufeff{}\r\n{}\r",
    "{}\r{}",
    "{}\u2028{}",
    '"{}"\n"{}"',
    "[{}, {}]",
    '\ufeff"Our id"\r\n"{}"\r\n\r\n"{}"\r\n',
]
UNCHANGED = "Nothing was changed."


@pytest.mark.parametrize("form", FORMS)
def test_a_list_argument_is_read_in_each_form(form):
    assert in_form(form.format(4711, 4712), list[int]) == [4711, 4712]


def test_a_command_says_what_became_of_a_header():
    assert in_command("id\n1\n2", list[int]) == ([1, 2], True)
    assert in_command("id\nA1\nA2", list[str]) == (["id", "A1", "A2"], True)


@pytest.mark.parametrize(
    ("text", "rate"),
    {
        "250000/day": 250_000 / 86_400,
        "5,000/hour": 5_000 / 3_600,
        "100 per minute": 100 / 60,
        "900 requests per 15 minutes": 1,
        "0.125/s": 0.125,
        "16.667/s": 16.667,
        "1.2000/min": 1.2 / 60,
        "1.200": 1.2,
    }.items(),
)
def test_a_rate_is_read_as_providers_print_it(text, rate):
    assert per_second(text) == rate


@pytest.mark.parametrize("text", ["1.200/min", "1,5/s", "0,125/s", "5/M", "0/s"])
def test_an_unclear_rate_is_rejected(text):
    with pytest.raises(argparse.ArgumentTypeError, match="thousands" if "." in text else "neither"):
        per_second(text)


@stored
def test_a_limit_for_a_pattern_says_that_each_task_gets_it(push):
    assert "Each task" in manage("sekali", "tasks", "limit", "shop.*", "--rate=5", "--reason=r")
    assert "Each task" not in manage(
        "sekali", "tasks", "limit", "shop.push", "--rate=6", "--reason=r"
    )


@stored
def test_a_command_that_changes_nothing_says_so(push):
    assert UNCHANGED in manage("sekali", "tasks", "resume", "shop.push", "--reason=r")
    push.delay(1, 5)
    testing.drain(raise_errors=False)
    manage("sekali", "dead-letters", "replay", "--all")
    run = ReplayRun.objects.get().pk
    commands = [
        f"sekali tasks {action} shop.push" for action in ("pause", "resume", "refuse", "accept")
    ]
    commands += [
        f"sekali bulk-actions {action} {run}" for action in ("pause", "resume", "rate --rate=3")
    ]
    for command in (*commands, "sekali tasks limit shop.push --rate=5"):
        said = [manage(*command.split(), "--reason=r") for _ in range(2)]
        assert [UNCHANGED in each for each in said] == [False, True], command


@stored
def test_a_repeated_flag_is_used_or_named(push):
    said = manage("sekali", "tasks", "limit", "shop.push", "--rate=5", "--rate", "7", "--reason=r")
    assert "--rate is given more than once" in said
    assert KindControl.objects.get(kind="celery:shop.push").rate == 7
    said = manage("leases", "--release=a", "--release=b", "--reason=r")
    assert [line[:14] for line in said.splitlines()] == ["Nobody holds a", "Nobody holds b"]
    push.delay(1, 5)
    testing.drain(raise_errors=False)
    edit = "sekali", "dead-letters", "edit", DeadLetter.objects.get().pk, "--reason=r", "--dry-run"
    assert "seats: Only the last" in manage(*edit, "--set=seats=1", "--set=seats=2")


UNCLEAR = {
    '"234","1"\n"235","2"': "several columns",
    "234\t1\n235\t2": "several columns",
    "234\t1\r\n235\t\r\n": "several columns",
    "234;1\n235;2": "several columns",
    **{f"1{space}234": "thousands separator" for space in "\u202f\u2009\u00a0"},
    "2\n1\u202f234": "thousands separator",
}


@pytest.mark.parametrize(("text", "cause"), [*UNCLEAR.items(), ("234,1\n235,2", "several col")])
def test_a_table_or_a_grouped_number_is_no_list_of_values_but_may_be_a_text(text, cause):
    for read in (in_form, in_command):
        for annotation in (list[int], list[str]):
            with pytest.raises(ValidationError, match=cause):
                read(text, annotation)
    assert in_command(text, str)[0] == in_command(text)[0] == text.replace("\r", "")


@pytest.mark.parametrize("items", [["A-1", "B-2"], ["ann", "bo"], ["Smith, Ada", "Lee, Bo"]])
@pytest.mark.parametrize(
    "form",
    ["'{}', '{}'", '"{}",\n"{}",', "{},\r\n{},\r\n", "“{}”\n“{}”", "('{}', '{}')", "{}\n, {}"],
)
def test_items_lose_the_quotes_and_commas_around_them(form, items):
    assert in_form(form.format(*items), list[str]) == items


@pytest.mark.parametrize("text", ["id,tries\n234,1\n235,2", "234,1\n235,2\n,\n,\n"])
def test_a_header_or_an_empty_row_hides_no_column(text):
    with pytest.raises(ValidationError, match="several columns"):
        in_form(text, list[str])


def test_items_keep_their_own_punctuation():
    assert in_form('"O\'Brien"\n"a,"', list[str]) == ["O'Brien", "a,"]
    assert in_form("'t Hooft\nJones'\na; b", list[str]) == ["'t Hooft", "Jones'", "a; b"]
    assert in_form("select 1;\nselect 2;", list[str]) == ["select 1;", "select 2;"]
    assert in_form("1, 2,\n3, 4", list[int]) == [1, 2, 3, 4]
