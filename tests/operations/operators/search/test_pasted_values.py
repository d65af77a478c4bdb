"""What was pasted from a spreadsheet or from a page is read as it was meant."""

import json
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from functools import partial

import pytest
from django import forms
from django.core.management import call_command
from django.template import Context, Template
from django.utils import timezone, translation
from django.utils.html import strip_tags
from rest_framework import serializers

from operations import operation
from operations.definitions.value_fields import ValueField, read_for
from operations.models import Operation, ReplayRun
from operations.operators.bulk_actions.filter_fields import Instant
from operations.templatetags.sekali_admin import relative
from tests.lab.durable.console_tasks import SECRET, dead, task
from tests.lab.durable.typed_values import NONE, in_command, in_form, stored

pytestmark = pytest.mark.slow

__all__ = ["task"]

LISTS = ["4711, 4712", "4711,4712", "4711\n4712\n", "4711\t4712", "4711; 4712", "(4711, 4712)"]


@pytest.mark.parametrize(
    ("annotation", "default", "text", "value"),
    [
        *((NONE, default, "FALSE\r\n", False) for default in (NONE, None, 0, True, "auto")),
        (str, NONE, "FALSE", "FALSE"),
        (NONE, NONE, '"FALSE"', "FALSE"),
        (str, NONE, "A-100\r\n", "A-100"),
        (int, NONE, "\ufeff4711\u00a0", 4711),
        (str, NONE, '" A-100 "\n', " A-100 "),
        (NONE, NONE, "Dear Ada,\r\nthanks.\r\n", "Dear Ada,\nthanks.\n"),
        (NONE, NONE, "Smith, Ada", "Smith, Ada"),
        (str, NONE, "4711, 4712", "4711, 4712"),
        *((list[int], NONE, text, [4711, 4712]) for text in LISTS),
        (list[str], NONE, "[“a”, “O\u2019Brien”]", ["a", "O\u2019Brien"]),
        (str, NONE, "She said “no”.", "She said “no”."),
        (list[str], NONE, "007\r\n12\r\n", ["007", "12"]),
        (list[str], NONE, "Smith, Ada\nLee, Bo", ["Smith, Ada", "Lee, Bo"]),
        (list[Decimal], NONE, "19.90\n1.10", [Decimal("19.90"), Decimal("1.10")]),
    ],
)
def test_what_has_one_meaning_is_read_without_a_question(annotation, default, text, value):
    assert repr(in_form(text, annotation, default)) == repr(value)
    assert repr(in_command(text, annotation, default)) == repr((value, False))


@pytest.mark.parametrize("text", [*LISTS, "4711 4712", "id\n1\n2", "a@b.de; c@d.de", "NULL"])
def test_where_a_text_could_be_meant_a_form_asks_and_a_command_warns(text):
    with pytest.raises(forms.ValidationError, match=r'could mean (\[.*\]|None) or .*"'):
        in_form(text)
    assert in_command(text) == (text, True)
    assert in_command(json.dumps(text)) == (text, False)


@pytest.mark.parametrize("text", ["“ada@example.com”", "[“a”, “b”]", "{“a”: 1}"])
def test_curly_quotes_that_could_be_meant_get_a_question_or_a_warning(text):
    with pytest.raises(forms.ValidationError, match="could mean"):
        in_form(text)
    assert in_command(text) == (text, True)
    assert in_command(f'"{text}"') == (text, False)


@pytest.mark.parametrize("text", ["A-100 ", "A-100\n", "\u00a0A-100"])
def test_only_a_command_keeps_the_white_space_around_a_text(text):
    assert (in_form(text, str), in_command(text, str)) == ("A-100", (text, True))


@pytest.mark.parametrize(
    ("item", "text"), [(int, "1,234"), (int, "1 234"), (Decimal, "19,90"), (int, "1x\n1\n2")]
)
def test_a_number_is_never_split_and_no_item_is_dropped(item, text):
    with pytest.raises(forms.ValidationError):
        in_form(text, list[item])


def test_a_serializer_has_the_last_word():
    for field, text, data in [
        (serializers.ChoiceField(["TRUE", "FALSE"]), "FALSE\r\n", "FALSE"),
        (serializers.JSONField(), "FALSE", False),
        (serializers.CharField(), "1, 2", "1, 2"),
    ]:
        assert ValueField(partial(read_for, field), of_serializer=field).clean(text) == data


@stored
def test_commands_print_each_value_and_warning_to_stderr(task, capsys):
    @task()
    def refund(ids, notify=None, token=""):
        raise ValueError

    typed = ["--set=notify=FALSE", f"--set=token={SECRET} ", "--reason=r", "--json"]

    def check(*command, ids):
        call_command(*command, f"--set=ids={ids}", *typed)
        out, err = capsys.readouterr()
        assert json.loads(out)
        assert "Warning: --set ids: This is passed as text" in err
        assert f'ids = "{ids}" (str)\nnotify = False (bool)\ntoken = [hidden] (str)\n' in err
        assert SECRET not in err

    check("sekali", "tasks", "run", "shop.mail", ids="1, 2")
    check("sekali", "dead-letters", "edit", str(dead().pk), ids="3, 4")
    assert ReplayRun.objects.get().payload["kwargs"]["notify"] is False


@stored
def test_an_operation_takes_a_column_for_a_list(task):
    @operation("shop.refund")
    def refund(ids: list[int]) -> None: ...

    call_command("sekali", "tasks", "run", "shop.refund", "--set=ids=1\r\n2\r\n", "--reason=r")
    assert Operation.objects.get().payload == {"ids": [1, 2]}


@pytest.mark.parametrize(
    ("zone", "language"), [("UTC", "en"), ("Europe/Berlin", "de"), ("Asia/Dubai", "en")]
)
def test_a_time_that_a_page_prints_can_be_typed_back(zone, language):
    page = Template('{{ at }}|{{ at|date:"Y-m-d H:i:s T" }}|{{ at|date:"c" }}')
    with timezone.override(zone), translation.override(language):
        for at in datetime(2026, 9, 3, 20, tzinfo=UTC), datetime(2026, 1, 2, 13, 5, tzinfo=UTC):
            of_schedule = f"{timezone.localtime(at):%a %Y-%m-%d %H:%M:%S %Z}"
            of_pause = f"{of_schedule[4:]} (3 h from now)"
            for text in (*page.render(Context({"at": at})).split("|"), of_schedule, of_pause):
                assert Instant().clean(text) == in_form(text, datetime) == at, text


def test_the_name_of_a_zone_decides_the_repeated_hour_and_is_never_guessed():
    with timezone.override("Europe/Berlin"):
        hours = [Instant().clean(f"2026-10-25 02:30:00 {zone}").hour for zone in ("CEST", "CET")]
        assert hours == [0, 1]
        with pytest.raises(forms.ValidationError):
            Instant().clean("2026-10-25 08:00:00 IST")


@pytest.mark.parametrize("distance", [timedelta(days=-3), timedelta(hours=5)])
def test_a_filter_reads_the_relative_times_of_lists(distance):
    at = timezone.now() + distance
    assert at <= Instant().clean(strip_tags(relative(at))) <= timezone.now() + distance
