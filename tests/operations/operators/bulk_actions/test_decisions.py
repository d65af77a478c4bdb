"""What an operator sees before and after a decision about calls, and how a cancel is undone."""

import html
import json
import re
from io import StringIO
from unittest import mock

import pytest
from django.contrib.auth.models import User
from django.core.management import CommandError, call_command

from operations.admin.audit_text import sentence
from operations.models import AuditEntry, Operation, ReplayRun
from operations.operators.bulk_actions import run_again
from operations.operators.dead_letters import review
from operations.store.controls import audit
from tests.lab.durable.bulk_runs import (
    ADA,
    FAST,
    cancel_all,
    command,
    export,
    finish,
    ran,
    ship,
    states,
    task,
)
from tests.operations.admin.call_pages import ADMIN
from tests.operations.operators.dead_letters.dead import die
from tests.operations.operators.dead_letters.pages import CARE, read

__all__ = ["export", "ran", "ship", "task"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]


@pytest.mark.quick
def test_run_these_again_takes_exactly_the_calls_of_one_cancel(export, ran, admin_client):
    stopped, repeated, _ = (export.delay(customer) for customer in (1, 2, 3))
    command("calls", "bulk-cancel", "--id", stopped.id, "--id", repeated.id, "--reason=Asked")
    run_again.run_again(Operation.objects.order_by("seq")[1].pk, ADA, "Wanted after all")
    run = cancel_all()
    page = read(admin_client, f"{ADMIN}/replayrun/{run}/change/")
    address = html.unescape(re.search(r'href="([^"]+)">Run these again', page)[1])
    hidden = re.findall(r'type="hidden" name="(\w+)" value="([^"]+)"', read(admin_client, address))
    admin_client.post(address, CARE | dict(hidden))
    assert finish().succeeded == 2
    assert sorted(ran) == [2, 3]
    assert f"cancelled by bulk action {run}" in sentence(
        AuditEntry.objects.filter(action="run.start").last()
    )


def test_two_cancels_are_undone_separately_and_once(export, ship, admin_client, settings):
    settings.SEKALI_UNDO_TIME = 3600
    export.delay(1), ship.enqueue(2)
    cancels = cancel_all(), cancel_all("--operations")
    for run in cancels:
        command("calls", "bulk-run-again", f"--cancelled-by={run}", *FAST)
    undoing = ReplayRun.objects.filter(action="run_again")
    assert [(each.selection, each.collected, each.total) for each in undoing] == [({}, True, 1)] * 2
    page = read(admin_client, f"{ADMIN}/replayrun/{undoing[0].pk}/change/")
    assert re.search(r"Scheduled</span>\s+It has not started", page)
    assert finish().succeeded == 1
    with pytest.raises(CommandError, match="run again already"):
        command("calls", "bulk-run-again", f"--cancelled-by={cancels[1]}", *FAST)


@pytest.mark.parametrize("run", ["", "0", "x", "987654", "9" * 30])
@pytest.mark.usefixtures("export")
def test_only_the_number_of_a_cancel_selects_calls(run):
    with pytest.raises(CommandError, match="--cancelled-by"):
        command("calls", "bulk-run-again", "*", f"--cancelled-by={run}", *FAST)


def test_a_cancel_of_several_ids_names_each_that_is_not_waiting(export):
    first, second, _ = (export.delay(customer).id for customer in (1, 2, 3))
    quiet = {"stdout": StringIO(), "stderr": (errors := StringIO())}
    call_command("sekali", "calls", "bulk-cancel", "--id", first, "--reason=Done", **quiet)
    call_command(
        "sekali", "calls", "bulk-cancel", "--id", second, "--id", first, "--reason=Done", **quiet
    )
    assert states() == ["cancelled", "cancelled", "pending"]
    assert errors.getvalue() == f"{first}: No such call is waiting.\n"


def test_waiting_shows_arguments_and_what_the_backend_knows(durable_app, broker, task):
    durable_app.conf.result_backend = broker.url

    @task("remind")
    def remind(order, password): ...

    def results():
        return [
            each["result"] for each in json.loads(command("calls", "list", "--results", "--json"))
        ]

    done, _ = (remind.delay(order, "hunter-two") for order in (1, 2))
    remind.backend.mark_as_done(done.id, None)
    assert re.search(
        r'SUCCESS +order=1, password="?\[hidden', command("calls", "list", "--results")
    )
    assert results() == ["SUCCESS", "PENDING"]
    with mock.patch.object(remind.backend, "get_state", side_effect=ConnectionRefusedError) as ask:
        assert (results(), ask.call_count) == (["unknown"] * 2, 1)
    assert states() == ["pending"] * 2


def test_the_json_of_waiting_has_arguments_by_name_and_whole_lists(task):
    @task("remind")
    def remind(orders, password): ...

    remind.delay(orders := list(range(2_000)), "hunter-two")
    (call,) = json.loads(command("calls", "list", "--json"))
    assert call["arguments"] == {"orders": orders, "password": "[hidden]"}


def test_the_json_of_waiting_stays_valid_with_a_nan(task):
    @task("rate")
    def rate(score): ...

    rate.delay(float("nan"))
    (call,) = json.loads(command("calls", "list", "--json"))
    assert call["arguments"] == {"score": "NaN"}


def test_the_entry_of_a_cancel_names_its_task_and_no_argument(export):
    export.delay("ann-lee")
    cancel_all()
    entry = AuditEntry.objects.get(action="operation.cancel")
    assert "of shop.export in bulk action" in sentence(entry)
    assert "ann-lee" not in str(vars(entry))


def test_a_dead_letter_names_its_decider_after_the_account_is_deleted(export, admin_client):
    export.delay(1)
    letter, olga = die(*Operation.objects.values_list("pk", "kind").get()), User.objects.create()
    review.discard(letter, by=audit.Author("olga", olga.pk), reason="Obsolete")
    audit.record(ADA, "letter.edit", f"letter:{letter.pk}", reason="Refused: no permission")
    olga.delete()
    assert "<dd>olga: Obsolete" in read(admin_client, f"{ADMIN}/deadletter/{letter.pk}/change/")


@pytest.mark.in_ci("text")
@pytest.mark.parametrize(
    "value", ["ab cd " * 50_000, [{"sku": "ab"}] * 8_000], ids=["text", "list"]
)
def test_pages_cut_a_long_argument_which_the_form_and_json_keep(export, admin_client, value):
    export.delay([*value, "the end"] if isinstance(value, list) else f"{value}the end", 4711)
    letter = die(*Operation.objects.values_list("pk", "kind").get())
    for row in (f"deadletter/{letter.pk}", f"operation/{letter.operation_id}"):
        page = read(admin_client, f"{ADMIN}/{row}/change/")
        assert len(page) < 100_000
        assert all(text in page for text in ("This argument is cut", "[cut; ", "<dd>4711"))
    assert "the end" in read(admin_client, f"{ADMIN}/deadletter/{letter.pk}/edit/")
    assert "the end" in command("dead-letters", "show", letter.pk, "--json")
