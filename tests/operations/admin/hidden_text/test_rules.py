"""What counts as text."""

import json
import traceback
from datetime import UTC, date, datetime
from decimal import Decimal
from uuid import UUID

import pytest
from kombu.utils.json import dumps
from rest_framework import serializers

from operations import operation
from operations.definitions import registry
from operations.definitions.hidden import Filter
from operations.django_tasks import base
from operations.models import Operation
from operations.operators.bulk_actions.shown import shown_note
from sekali import hidden_text
from sekali.hidden_text import HIDDEN

ID = "0190a1b2-c3d4-7e5f-8a6b-7c8d9e0f1a2b"


@base.task
def greet(name, line2): ...


@pytest.fixture(autouse=True)
def _hiding():
    with hidden_text.hiding(True):
        yield


def test_numbers_booleans_dates_and_uuids_are_shown():
    typed = [UUID(ID), Decimal("9.50"), date(2026, 1, 31), datetime(2026, 1, 31, 8, tzinfo=UTC)]
    values = [7, 0.5, True, None, "", ID, "2026-01-31", "2026-01-31T08:00:00Z"]
    values += json.loads(dumps(typed))
    assert hidden_text.data(values) == values


@pytest.mark.parametrize("text", ["pro", "123456", ID.replace("-", ""), f"{ID}\n", "2026-01-31 x"])
def test_every_other_string_is_hidden(text):
    assert hidden_text.data({"list": [text]}) == {"list": [HIDDEN]}


def test_a_text_cannot_pass_as_a_key_or_a_typed_value():
    named = {"line2": {"a@b.c": 1, "Ann": 2, "to_do": {"__type__": "date", "__value__": "x"}}}
    inner = {f"{HIDDEN} 1": 1, f"{HIDDEN} 2": 2, "to_do": {"__type__": HIDDEN, "__value__": HIDDEN}}
    assert hidden_text.arguments(named) == {"line2": inner}


def test_the_decimal_of_an_operation_is_a_number():
    class Input(serializers.Serializer):
        total = serializers.DecimalField(9, 2)
        code = serializers.CharField()

    @operation("shop.pay")
    def pay(total: Decimal | None, code: str) -> None: ...

    operation("shop.refund", serializer=Input)(lambda _claim: None)
    for name in ("shop.pay", "shop.refund"):
        shown = Filter(registry.get(name), {"total": "9.50", "code": "9.50"}).payload()
        assert shown == {"total": "9.50", "code": HIDDEN}


@pytest.mark.usefixtures("db")
def test_a_task_of_django_keeps_its_name_and_its_queue(settings):
    settings.TASKS = {"default": {"BACKEND": "operations.django_tasks.Backend"}}
    greet.enqueue("ann", line2="Main Street")
    shown = Filter.of(Operation.objects.get()).payload()
    assert (shown["task"], shown["queue_name"]) == (f"{__name__}.greet", "default")
    assert (shown["args"], shown["kwargs"]) == ([HIDDEN], {"line2": HIDDEN})


@pytest.mark.parametrize(
    ("key", "template", "shown"),
    [
        (f"order:{ID}:7", "", f"order:{ID}:7"),
        ("mail:ann@example.com:7", "", "mail:[hidden]:7"),
        ("quill", "", HIDDEN),
        ("quill:card-7", "{name}:card-{id}", "[hidden]:card-7"),
    ],
)
def test_a_key_keeps_what_is_code_or_a_number(key, template, shown):
    assert hidden_text.key(key, template) == shown


def test_a_traceback_keeps_its_frames_and_types():
    def fail():
        error = ValueError("secret\n    secret\nsecret: secret")
        error.add_note("secret")
        error.add_note('Traceback (most recent call last):\n  File "secret", line 1\nsecret: 1')
        raise error

    try:
        try:
            fail()
        except ValueError as error:
            raise ExceptionGroup("secret", [error]) from error
    except ExceptionGroup:
        shown = hidden_text.traceback(traceback.format_exc())
    assert "secret" not in shown
    for kept in (", in fail\nValueError: [hidden]\n", "| ExceptionGroup: [hidden]", "direct cause"):
        assert kept in shown
    assert shown.count(", in fail\n") == 2
    assert hidden_text.traceback("secret") == HIDDEN


def test_an_argument_that_is_joined_to_the_first_word_of_a_name_is_hidden():
    quoted = hidden_text.words(["jane@example.com"])
    with hidden_text.hiding(True):
        names = [hidden_text.name(each, quoted) for each in ("invite-JANE", "invite-guest")]
    assert names == [HIDDEN, "invite-guest"]


def test_the_note_of_a_run_quotes_nothing():
    assert shown_note('It is not valid: {"to": "ann"}') == "It is not valid: [hidden]"
    assert "ann" not in shown_note("The shop.user with primary key ann no longer exists.")
