"""A confirmation names its calls, and its run does what the page has said."""

import re
from datetime import timedelta

import pytest
from django.utils import timezone

from operations import operation, testing
from operations.models import Operation, ReplayRun
from tests.lab.durable import declare
from tests.lab.durable.bulk_runs import finish, states
from tests.lab.staff import chief, staff
from tests.operations.admin.call_pages import LIST, confirm
from tests.operations.operators.dead_letters.dead import advance, dead_letter
from tests.operations.operators.dead_letters.pages import CARE, LETTERS, RUNS, read
from tests.operations.operators.dead_letters.runs import counts, start

__all__ = ["chief", "staff"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]
DAY = 86_400


@pytest.fixture(params=["task", "operation"])
def remind(request, durable_app, settings):
    """Makes a call that is due after so many seconds, and returns the id that lists show."""
    settings.SEKALI_UNDO_TIME = 600

    def fail(customer: int, token: str) -> None:
        raise KeyError("template")

    def remind(customer, seconds=0):
        at = timezone.now() + timedelta(seconds=seconds) if seconds else None
        if request.param == "task":
            return job.apply_async([customer, "hunter2222"], eta=at).id
        return job.using(run_after=at).enqueue(customer, "hunter2222").id

    if request.param == "task":
        job = declare(durable_app, fail, name="shop.remind", sekali={"keep_arguments": True})
    else:
        job = operation("shop.remind", max_retries=0)(fail)
    return remind


@pytest.mark.parametrize("seconds", [0, 500], ids=["now", "in the time to undo"])
def test_a_cancel_of_due_calls_waits_for_nothing(chief, remind, seconds):
    remind(7, DAY), remind(7, seconds), remind(9)
    assert "begins at once" in confirm(chief, "action=cancel&where=customer=7")
    assert states() == ["cancelled", "cancelled", "pending"]


def test_a_double_click_leads_to_the_run_that_has_cancelled_the_calls(chief, remind):
    remind(7)
    address = f"{LIST}bulk/?action=cancel"
    form = CARE | {"shown": chief.get(address).context["shown"]}
    page = chief.post(address, form).url
    assert chief.post(address, form).url == page
    finish()
    assert chief.post(address, form).url == page


def test_a_cancel_of_later_calls_can_be_undone(chief, remind):
    remind(7, DAY), remind(9)
    assert "can undo the cancel for 600 s" in confirm(chief, "action=cancel&where=customer=7")
    assert "you can still undo it" in read(chief, f"{RUNS}{ReplayRun.objects.get().pk}/change/")
    assert states() == ["pending", "pending"]


def test_restored_reminders_have_succeeded_but_are_no_canary(chief, remind):
    remind(1, DAY), remind(2), remind(3)
    confirm(chief, "action=cancel")
    confirm(chief, "action=run_again&state=cancelled", canary=1)
    run = ReplayRun.objects.latest("pk")
    assert counts(advance(run, 4)) == (1, 1, 0, 0, 0)
    Operation.objects.filter(state="pending", asleep=False).delete()
    advance(run)
    Operation.objects.filter(state="pending", asleep=False).delete()
    assert counts(finish()) == (0, 0, 2, 0, 0)
    assert "<dt>Postponed</dt><dd>1</dd>" in read(chief, f"{RUNS}{run.pk}/change/")


def test_confirmations_name_a_call_as_the_list_does(chief, remind):
    id = remind(4711)
    ticked = {"action": "cancel", "index": 0, "_selected_action": Operation.objects.get().pk}
    pages = [read(chief, LIST), chief.post(LIST, ticked).text]
    pages.append(read(chief, f"{LIST}bulk/?action=cancel"))
    testing.drain(raise_errors=False)
    pages.append(read(chief, f"{LETTERS}decide/?action=replay"))
    for page in pages:
        assert f">{id}<" in page
        assert "customer=4711" in page
        assert "hunter2222" not in page


def test_the_button_that_enter_presses_changes_the_rate(chief):
    dead_letter()
    run = start()
    address = f"{RUNS}{run.pk}/change/"
    first = re.search(r'<button [^>]*name="action" value="(\w+)"', read(chief, address))[1]
    page = chief.post(address, {"action": first, "rate": 5}, follow=True)
    run.refresh_from_db()
    assert (run.state, run.rate) == ("running", 5)
    assert "The rate is now 5 a second." in page.text


def test_a_pause_does_not_count_as_time_without_a_dispatcher(chief, monkeypatch):
    monkeypatch.setattr("operations.admin.dead_letters.runs.STALLED", 600)
    dead_letter()
    address = f"{RUNS}{start().pk}/change/"
    ReplayRun.objects.update(advanced_at=timezone.now() - timedelta(hours=1))
    assert "No dispatcher is processing" in read(chief, address)
    chief.post(address, {"action": "pause"})
    chief.post(address, {"action": "resume"})
    assert "No dispatcher is processing" not in read(chief, address)
