"""What the log and the admin tell an operator who must decide about a dead letter."""

import logging
import re
from contextlib import nullcontext
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.utils import timezone

from locks import Lease, LeaseLost, leased
from operations import Refused, current_claim
from operations.models import Operation
from operations.operators.bulk_actions.progress import advance_runs
from tests.contract import feature
from tests.contract.lost_claims import DEAD, lose_claim
from tests.lab.jobs import change, hold
from tests.lab.staff import chief
from tests.operations.admin.call_pages import LIST

pytestmark = pytest.mark.slow

__all__ = ["chief"]

LETTERS = "/admin/operations/deadletter/"
REPLAY = f"{LETTERS}decide/?action=replay"
NO_RETRY = {"max_retries": 0}


def boxes(response):
    assert response.status_code == 200
    return " ".join(re.findall('<li class="warning">(.*?)</li>', response.text))


@feature(DEAD)
@pytest.mark.parametrize(("max_losses", "count"), [(1, 1), (2, 0)])
def test_only_a_fatal_loss_is_logged_as_an_error(jobs, settings, caplog, max_losses, count):
    settings.SEKALI_MAX_LOSSES = max_losses
    row = jobs.attempt(jobs.call(jobs.declare()(lose_claim)))
    errors = [each for each in caplog.records if each.levelno >= logging.ERROR]
    assert [each.operation_id for each in errors] == [str(row.pk)] * count
    assert [each.signature for each in errors] == [each.signature for each in row.letters.all()]


@pytest.mark.in_ci("task-*", "operation-options0-*")
@feature(DEAD)
@pytest.mark.parametrize(
    ("options", "retried", "returns"),
    [
        pytest.param({"atomic": False}, (), True, marks=pytest.mark.quick),
        ({"atomic": False}, (LeaseLost,), True),
        ({"atomic": False, "resource": "mail"}, (), True),
        ({"atomic": False}, (), False),
        ({"atomic": True}, (), True),
    ],
)
def test_a_silent_worker_has_finished_under_a_lost_lease(
    jobs, locks, chief, settings, options, retried, returns
):
    settings.SEKALI_MAX_LOSSES = 1
    retries = {"autoretry_for": retried} if retried else {}

    @jobs.declare(**options, for_operation=retries, for_task=retries)
    @leased("mail", ttl=30)
    def mail():
        lose_claim()
        locks.flush()
        assert Lease("mail", ttl=30, until_commit=False).acquire()
        assert returns

    letter = jobs.attempt(jobs.call(mail)).letters.get()
    has_finished = returns and not options["atomic"]
    page = chief.get(f"{LETTERS}{letter.pk}/change/")
    assert ("has finished after all" in boxes(page)) == has_finished
    for each in (page, chief.get(f"{LIST}{letter.operation_id}/change/")):
        assert ("has finished after all" in each.text) == has_finished
        assert bool(re.search('"button default"[^>]*>Replay', each.text)) != has_finished
    for address in (REPLAY, f"{LETTERS}{letter.pk}/edit/"):
        assert bool(boxes(chief.get(address))) == has_finished


@feature(DEAD)
@pytest.mark.parametrize(
    ("options", "words"),
    [({"unique": "{sku}", "debounce": 1}, "debounced value"), ({"resource": "{sku}"}, "resource")],
)
def test_only_a_newer_call_with_the_same_value_gets_the_box(jobs, chief, options, words):
    @jobs.declare(**options, for_operation=NO_RETRY)
    def index(sku: str, works: bool):
        assert works

    def run(*args, **using):
        row = jobs.call(index, *args, using=using)
        if "debounce" in options:
            jobs.skip_wait()
        return jobs.attempt(row)

    run("pen", True)
    letter = run("pen", False).letters.get()
    run("ink", True)
    if "debounce" in options:
        run("pen", True, scope="another tenant")
    page = chief.get(REPLAY)
    assert boxes(page) == ""

    newer = run("pen", True)
    expected = f"{words}: contract.index {newer.pk} after dead letter {letter.pk}."
    assert boxes(chief.get(REPLAY)).endswith(expected)
    running = hold(change(jobs.call(index, "pen", True), asleep=False))
    assert str(running.pk) in boxes(chief.get(REPLAY))


@feature(DEAD)
def test_finished_steps_get_the_box_before_they_run_again(jobs, chief):
    @jobs.declare(for_operation={"atomic": False}, for_task={"sekali": {"steps": True}})
    def pay():
        current_claim().step("charge", lambda: 1)
        raise Refused("sold_out")

    row = jobs.attempt(jobs.call(pay))
    selected = chief.post(LIST, {"action": "run_again", "_selected_action": row.pk})
    for page in (selected, chief.get(f"{LIST}bulk/?action=run_again&state=failed")):
        assert "finished steps" in boxes(page)


@feature(DEAD)
@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("way", ["selected", "page", "command", "bulk command"])
def test_finished_steps_run_again_only_by_force(jobs, chief, settings, way, force):
    settings.SEKALI_UNDO_TIME = 0

    @jobs.declare(for_operation={"atomic": False}, for_task={"sekali": {"steps": True}})
    def pay():
        current_claim().step("charge", lambda: 1)
        raise Refused("sold_out")

    row = jobs.attempt(jobs.call(pay))
    if way == "selected":
        form = {"action": "run_again", "_selected_action": row.pk}
        assert 'name="force"' in chief.post(LIST, form).text
        form |= {"reason": "r", "shown_at": timezone.now().isoformat()}
        chief.post(LIST, form | ({"force": "on"} if force else {}))
    elif way == "page":
        form = {"reason": "r", "canary": 1, "rate": 1, "failure_limit": 0.2}
        box = {"include_surprises": "on"} if force else {}
        chief.post(f"{LIST}bulk/?action=run_again&state=failed", form | box)
    else:
        words = ["run-again", row.pk] if way == "command" else ["bulk-run-again", "contract.pay"]
        with nullcontext() if force else pytest.raises(CommandError, match="finished steps"):
            call_command("sekali", "calls", *words, "--reason=r", *["--force"] * force)
    advance_runs(), advance_runs()
    assert Operation.objects.filter(kind=row.kind).count() == 1 + force


@feature(DEAD)
@pytest.mark.parametrize(("count", "by_id"), [(1, True), (1, False), (2, True)])
def test_the_replay_of_one_letter_leads_to_its_call(jobs, chief, settings, count, by_id):
    settings.SEKALI_UNDO_TIME = 0

    @jobs.declare(for_operation=NO_RETRY)
    def ship():
        raise ValueError

    rows = [jobs.attempt(jobs.call(ship)) for _ in range(count)]
    ids = ",".join(str(row.letters.get().pk) for row in rows)
    form = {"canary": 1, "rate": 1, "failure_limit": 0.2}
    page = chief.post(REPLAY + f"&id={ids}" * by_id, form).url
    if not by_id:
        advance_runs()
    assert (f'{LIST}{rows[0].pk}/change/">Show the call' in chief.get(page).text) == (count == 1)


@feature(DEAD)
@pytest.mark.parametrize("count", [1, 2])
def test_the_command_that_replays_one_letter_names_its_call(jobs, count):
    @jobs.declare(for_operation=NO_RETRY)
    def ship():
        raise ValueError

    rows = [jobs.attempt(jobs.call(ship)) for _ in range(count)]
    ids = [str(row.letters.get().pk) for row in rows]
    call_command("sekali", "dead-letters", "replay", *ids, stderr=(hints := StringIO()))
    assert (f"sekali calls show {rows[0].pk}" in hints.getvalue()) == (count == 1)
