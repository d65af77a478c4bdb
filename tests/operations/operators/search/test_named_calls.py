"""A command takes ids that blanks, commas or lines separate, and refuses any other text."""

import re
import uuid

import pytest
from django.core.management import CommandError

from operations import testing
from operations.models import DeadLetter, Operation, ReplayRun
from operations.operators.bulk_actions import letter_filter
from operations.operators.bulk_actions.filter_fields import InvalidFilter
from tests.lab.commands import command as manage
from tests.lab.durable.console_tasks import CANCEL, push
from tests.operations.operators.requests.rows import failed

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]

__all__ = ["push"]

LETTERS = "/admin/operations/deadletter/"


def is_unchanged():
    return not Operation.objects.exclude(state="pending").exists()


@pytest.fixture
def letters(push):
    for account in range(3):
        push.apply_async([account, 5], task_id="order-7" if account == 1 else None)
    testing.drain(raise_errors=False)
    return list(DeadLetter.objects.order_by("operation__seq"))


@pytest.mark.parametrize(
    ("form", "word"),
    [
        ("{a} waits for {b}", "waits"),
        ("id\n{a}\n{b}", "id"),
        ("{a};{b}", "{a};"),
        ("['{a}', '{b}']", "['{a}'"),
        ("{a},order-9", "order-9"),
        ("shop.push[{a}]", "shop.push[{a}]"),
    ],
)
def test_the_first_word_that_is_no_id_is_named(push, form, word):
    ids = {"a": push.delay(1, 1).id, "b": push.delay(1, 1).id}
    text = form.format(**ids)
    with pytest.raises(CommandError, match=f"{re.escape(word.format(**ids))}.* is not the id of"):
        manage(*CANCEL, "--id", text)
    with pytest.raises(CommandError, match="There is no call"):
        manage("sekali", "calls", "cancel", text, "--reason=r")
    assert is_unchanged()


def test_a_task_id_with_a_separator_is_not_split(push):
    for id in ("order 7", "7"):
        push.apply_async([1, 1], task_id=id)
    manage(*CANCEL, "--id=order 7")
    with pytest.raises(CommandError, match="'parcel' is not"):
        manage(*CANCEL, "--id=parcel 7")
    assert Operation.objects.get(state="pending").task_id == "7"


@pytest.mark.parametrize("verb", ["cancel", "terminate", "run-now", "run-again", "signal paid"])
def test_a_command_for_one_call_refuses_two(push, verb):
    ids = [push.delay(1, 1).id, push.delay(1, 1).id]
    for words in ["\n".join(ids)], [",".join(ids)], ids:
        with pytest.raises(CommandError, match="bulk-cancel --id"):
            manage("sekali", "calls", *verb.split(), *words, "--reason=r")
    assert is_unchanged()


def test_the_command_and_the_admin_read_ids_of_dead_letters_alike(letters, admin_client):
    first, second, _ = letters
    text, missing = f"{first.pk} {second.pk},\n999999", "dead letter matches these ids: 999999."
    assert f"{missing}\n2 match" in manage("sekali", "dead-letters", "replay", text, "--dry-run")
    for field in ("q", "id"):
        page = admin_client.get(LETTERS, {field: text})
        assert set(page.context["cl"].result_list) == {first, second}
        assert missing in page.text
    assert "too long" in admin_client.get(LETTERS, {"q": (f"{first.pk} " * 300)[:512]}).text


@pytest.mark.parametrize(("text", "word"), [("1,002", "002"), ("id 1", "id"), ("1;2", "1;2")])
def test_other_text_selects_no_dead_letter(letters, admin_client, text, word):
    with pytest.raises(CommandError, match=f"'{word}' is not the id of a dead letter"):
        manage("sekali", "dead-letters", "discard", text, "--reason=r")
    page = admin_client.get(f"{LETTERS}decide/", {"action": "discard", "id": text})
    assert (page.status_code, "is not the id of a dead letter" in page.text) == (400, True)
    assert not ReplayRun.objects.exists()


@pytest.mark.parametrize("text", ["1,234\n1,235", "1234,3\r\n1235,2", "1,234, 1,235"])
def test_a_column_with_commas_between_digits_is_refused(letters, admin_client, text):
    with pytest.raises(CommandError, match="comma between digits"):
        manage("sekali", "dead-letters", "discard", text, "--reason=r")
    for page in admin_client.get(LETTERS, {"q": text}), admin_client.get(LETTERS, {"id": text}):
        assert (page.status_code, "comma between digits" in page.text) == (400, True)
    with pytest.raises(InvalidFilter):  # as the REST API reads it
        letter_filter.parse({"id": text})
    assert letter_filter.parse({"id": "1,234"}).id == (1, 234)


@pytest.mark.parametrize("verb", ["show", "replay", "discard --reason=r", "edit --reason=r"])
def test_the_id_of_a_call_leads_to_that_of_its_dead_letter(letters, verb):
    for letter in letters:
        for id in (letter.operation.task_id, str(letter.operation_id)):
            with pytest.raises(CommandError, match=f"id of a call.* letter is {letter.pk}"):
                manage("sekali", "dead-letters", *verb.split(), id)


def test_a_search_finds_a_uuid_inside_other_text(push, admin_client):
    id = push.delay(1, 1).id
    page = admin_client.get("/admin/operations/operation/", {"q": f"shop.push[{id}] failed"})
    assert [call.task_id for call in page.context["cl"].result_list] == [id]
    failed(key := str(uuid.uuid4()))
    assert key in manage("sekali", "requests", "find", f"`{key}`")


def test_a_request_is_not_freed_for_being_mentioned():
    with pytest.raises(CommandError, match="invalid UUID"):
        manage("sekali", "requests", "free", f"id='{uuid.uuid4()}'", "--reason=r")
