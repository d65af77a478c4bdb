"""A command that changes calls acts only on those that were named, or refuses its input."""

import json
import uuid

import pytest
from django.core.management import CommandError

from operations import operation
from operations.kinds import pasted_lists
from operations.management import pasted_ids
from operations.models import Operation
from tests.lab.commands import command as manage
from tests.operations.celery_tasks.console_tasks import CANCEL, push

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]

__all__ = ["push"]

LOG = "[2027-01-04 10:00:00,012: INFO/MainProcess] Task shop.push"
#: Each names the calls ``a`` and ``b``.
CLEAR = [
    *(f"<a>{between}<b>" for between in (" ", ",", ", ", ";", "\t", "\r\n", ",\n", ",\n  ")),
    "<a>,<b>,<gone>",
    "<a>,<gone>,\n<b>",
    "<a>, <gone>\n<b>, <gone>",
    "id\n<a>\n<b>",
    "id,\n<a>,\n<b>,",
    "  id\n------\n <a>\n <b>\n(2 rows)",
    '["<a>", "<b>"]',
    '["<a>", "order-9", "<b>"]',
    "ids: list[str] = ['<a>', '<b>']",
    "{<a>,<b>}",
    "[UUID('<a>'), UUID('<b>')]",
    "[UUID('<a>'),\n UUID('<b>')]",
    "UUID('<a>') UUID('<b>')",
    "[(UUID('<a>'),), (UUID('<b>'),)]",
    "<QuerySet [UUID('<a>'), UUID('<b>')]>",
    "[<AsyncResult: <a>>, <AsyncResult: <b>>]",
    "ids = [\n    '<a>',\n    '<b>',\n]",
    "IN ('<a>', '<b>');",
    '[{"id": "<a>"}, {"id": "<b>"}]',
    f"{LOG}[<a>] received\n{LOG}[<b>] retry: Retry in 3s: KeyError('plan')",
    "Task shop.push[<a>] failed, see `<a>`\nTask shop.push[<b>] failed 3 times",
]
#: In each, ``b``, ``order-7`` or ``3`` may be an argument or another column.
UNCLEAR = [
    f"{LOG}[<a>] retry: NotPaid('<b>')",
    f"{LOG}[<gone>] retry: NotPaid('<b>')",
    f"{LOG}[<a>] failed for order-7",
    "task_id=<a> order '<b>'",
    "<a> waits for <b>",
    "shop.merge('<a>', '<b>')",
    "<a>,shop.push,<b>",
    "<a>\tshop.push\t<b>",
    "<a>\tshop.push\t3",
    "<a>,<b>\r\n<gone>,<gone>\r\n",
    "<a>,<b>,\n<gone>,,",
    "<a>,3\n<gone>,1",
    "id,order\n<a>,<b>",
    "Export\n<a>;<b>\n<gone>;<gone>",
    "| <a> | <b> |",
    "[('<a>', '<b>'), ('<gone>', '<gone>')]",
    '{"id": "<a>", "args": ["<b>"]}',
    json.dumps({"args": ["<b>"], "id": "<a>"}, indent=2),
]


@pytest.fixture
def ids(push, own_kinds):
    for id in ("order-7", "3"):
        push.apply_async([1, 1], task_id=id)
    b = push.apply_async([1, 1], task_id=str(uuid.uuid4())).id
    return {"a": push.delay(1, 1).id, "b": b, "gone": str(uuid.uuid4())}


def filled(form, ids):
    for name, id in ids.items():
        form = form.replace(f"<{name}>", id)
    return form


def selected(text, *, to_change=True):
    calls = pasted_ids.calls_by_id([text], to_change=to_change)
    return {row.task_id for row in Operation.objects.filter(pk__in=set().union(*calls.values()))}


def is_unchanged():
    return not Operation.objects.exclude(state="pending").exists()


@pytest.mark.parametrize("form", CLEAR)
def test_lists_and_lines_with_one_id_keep_their_meaning(ids, form):
    assert selected(filled(form, ids)) == {ids["a"], ids["b"]}


@pytest.mark.parametrize("form", UNCLEAR)
def test_a_text_that_may_only_mention_a_call_changes_nothing(ids, form):
    text = filled(form, ids)
    with pytest.raises(CommandError, match="FIRST,SECOND"):
        manage(*CANCEL, "--id", text)
    with pytest.raises(CommandError, match="bulk-cancel --id"):
        manage("sekali", "calls", "cancel", text, "--reason=r")
    assert is_unchanged()


def test_such_a_line_still_finds_both_calls(ids):
    text = filled(UNCLEAR[0], ids)
    for verb in ("list", "--id"), ("show",):
        said = manage("sekali", "calls", *verb, text)
        assert ids["a"] in said
        assert ids["b"] in said


def test_a_row_of_the_list_names_one_call_by_both_its_ids(ids):
    row = manage("sekali", "calls", "list", "--id", ids["b"]).splitlines()[1]
    assert len(set(pasted_lists.uuids_in(row))) == 2
    assert selected(row) == {ids["b"]}
    manage("sekali", "calls", "cancel", row, "--reason=r")
    assert Operation.objects.get(state="cancelled").task_id == ids["b"]


def test_known_ids_with_commas_are_no_table(push):
    ids = {push.apply_async([1, 1], task_id=id).id for id in ("acme,eu", "acme,us")}
    assert selected("\n".join(ids)) == ids


@pytest.mark.parametrize("verb", ["cancel", "terminate", "run-now", "run-again", "signal paid"])
def test_a_command_for_one_call_refuses_two(ids, verb):
    for words in [filled("<a>\n<gone>", ids)], ["order-7,3"], [ids["a"], ids["b"]]:
        with pytest.raises(CommandError, match="bulk-cancel --id"):
            manage("sekali", "calls", *verb.split(), *words, "--reason=r")
    assert is_unchanged()


def test_an_operation_is_not_cancelled_for_being_mentioned(ids):
    id = operation("t.job")(lambda: None).enqueue().id
    with pytest.raises(CommandError, match="several ids"):
        manage(*CANCEL, "--operations", "--id", f"Call {ids['gone']} waits for {id}")
    assert is_unchanged()
    assert manage(*CANCEL, "--operations", "--id", f"Call {id} waits") == "Cancelled calls: 1.\n"


@pytest.mark.parametrize("text", ["234,1\n235,2", "234,1,\r\n235,2,\r\n", "1,234\n1,235"])
def test_rows_of_a_csv_file_select_no_dead_letters(admin_client, text):
    with pytest.raises(CommandError, match="several columns"):
        manage("sekali", "dead-letters", "discard", text, "--reason=r")
    page = admin_client.get(
        "/admin/operations/deadletter/decide/", {"action": "discard", "id": text}
    )
    assert (page.status_code, "several columns" in page.text) == (400, True)


@pytest.mark.parametrize("text", ["1,2,3\n4", "1,2,\n3,4", "1,\n2,\n3,\n4,", "1,2 3,4"])
def test_a_list_of_numbers_may_span_lines(text):
    assert pasted_lists.numbers(text) == ["1", "2", "3", "4"]


def test_a_request_is_not_freed_for_being_mentioned():
    with pytest.raises(CommandError, match="one id alone"):
        manage("sekali", "requests", "free", f"id={uuid.uuid4()} '{uuid.uuid4()}'", "--reason=r")
