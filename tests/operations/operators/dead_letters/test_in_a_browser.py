"""A new operator reviews dead letters in Chromium, on the running platform.

Screenshots go into the directory ``SCREENSHOTS``, if that variable is set.
"""

import re

import pytest
from django.contrib.sessions.models import Session
from playwright.sync_api import Page, expect

from operations.models import DeadLetter, KindControl, Operation, ReplayRun
from operations.store.controls import kind_controls
from tests.lab.accepting import accept, backlog, operator, owner
from tests.lab.admin_in_browser import HIDDEN_AT_THE_SIDE, log_in, page, send_password, watch
from tests.lab.chromium import browser, picture
from tests.lab.processes import Stack
from tests.operations.operators.dead_letters.dead import die, failure, succeed
from tests.operations.operators.dead_letters.runs import start

__all__ = ["browser", "page"]

KIND = "scripted.local"
LETTERS = 25


pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]


def all_die(count: int, signature: str, message: str) -> None:
    """Operations that are dead, and whose payload makes each replay fail.

    Call this before anything runs, or a worker would claim them first.
    """
    for n in range(count):
        id = accept(KIND, publish=False, label=f"order {n}", script=["payload"])
        die(id, KIND, failure(signature, message))


def test_an_operator_replays_the_worst_cause(stack: Stack, page: Page) -> None:
    """The run pauses itself. After the cause is mended it goes on to its end."""
    stack.env["SEKALI_UNDO_TIME"] = "0.1"
    all_die(2, "b" * 64, "Out of paper")
    all_die(LETTERS, "a" * 64, "The supplier sent an empty answer")
    stack.start(sandbox=False)
    forbidden = watch(page, stack)
    log_in(page, stack)

    page.get_by_label("Sekali").get_by_role("link", name="Dead letters").click()
    expect(page.locator("#content-main tbody tr").first).to_contain_text(
        "The supplier sent an empty answer"
    )
    picture(page, "causes")
    page.locator("#content-main tbody tr").first.get_by_role("link").first.click()
    page.locator("#samples a").first.click()
    expect(page.get_by_role("heading", name="Arguments")).to_be_visible()
    picture(page, "letter")
    page.go_back()

    page.get_by_role("link", name="Replay all").click()
    expect(page.locator(".facts")).to_contain_text(str(LETTERS))
    page.get_by_label("Reason").fill("The supplier is back.")
    picture(page, "preview")
    Session.objects.all().delete()
    page.get_by_role("button", name="Replay dead letters").click()

    # The session had ended. What was typed is there again after the log-in, and in no address.
    assert "supplier" not in page.url
    send_password(page)
    expect(page.get_by_text("this was not sent")).to_be_visible()
    expect(page.get_by_label("Reason")).to_have_value("The supplier is back.")
    page.get_by_role("button", name="Replay dead letters").click()

    # The page follows the run by itself.
    expect(page.locator("#progress")).to_contain_text("Paused")
    expect(page.locator("#progress")).to_contain_text("are dead again")
    picture(page, "paused")
    run = ReplayRun.objects.get()
    assert run.failed == run.canary

    Operation.objects.filter(state="dead").update(payload={"script": ["ok"]}, validated=None)
    page.get_by_label("Reason").fill("It sent an empty answer once more. Mended.")
    page.get_by_role("button", name="Resume").click()
    expect(page.locator("#progress")).to_contain_text("Done")
    expect(page.get_by_label("Reason")).to_have_count(0)
    picture(page, "done")
    run.refresh_from_db()
    assert (run.succeeded, run.failed) == (LETTERS - run.canary, run.canary)
    assert forbidden == []


def test_an_operator_pauses_withdraws_a_replay_and_discards(stack: Stack, page: Page) -> None:
    """Each page has one way to go on, and says what is waiting."""
    stack.env["SEKALI_UNDO_TIME"] = "0.1"
    all_die(1, "a" * 64, "Out of paper")
    stack.start(sandbox=False, workers=0)
    log_in(page, stack)
    letter = f"{stack.api_url}/admin/operations/deadletter/{DeadLetter.objects.get().pk}/change/"

    page.goto(f"{stack.api_url}/admin/operations/kindcontrol/{KIND}/change/")
    picture(page, "task")
    page.get_by_role("link", name="Pause or resume").click()
    page.get_by_label("Reason").fill("No paper")
    page.get_by_role("button", name="Pause").click()
    expect(page.get_by_text(f"Paused: {KIND}")).to_be_visible()
    picture(page, "pauses")

    page.goto(letter)
    page.get_by_role("link", name="Replay…", exact=True).click()
    page.get_by_role("button", name="Replay dead letter").click()
    expect(page.locator("#progress")).to_contain_text("is paused")
    page.goto(letter)
    expect(page.get_by_role("link", name="Discard…")).to_have_count(0)
    picture(page, "waiting-replay")
    page.get_by_role("link", name="withdraw that replay").click()
    page.get_by_role("button", name="Withdraw the replay").click()

    page.goto(letter)
    page.get_by_role("link", name="Discard…").click()
    page.get_by_label("Reason").fill("Printed by hand")
    page.get_by_role("button", name="Discard dead letter").click()
    expect(page.locator("#progress")).to_contain_text("The dead letter was discarded")
    page.get_by_label("Sekali").get_by_role("link", name="Audit log").click()
    expect(page.locator("#result_list")).to_contain_text("decided to discard dead letter")
    expect(page.locator("#result_list")).not_to_contain_text("bulk action")
    picture(page, "audit-of-one")


@pytest.mark.release
def test_a_log_in_elsewhere_does_not_lose_what_was_typed(stack: Stack, page: Page) -> None:
    """Django refuses the form, whose token is of the old session. What another operator has changed
    since the page was loaded stays."""
    stack.start(sandbox=False, workers=0, dispatchers=0)
    log_in(page, stack)
    page.goto(f"{stack.api_url}/admin/operations/kindcontrol/{KIND}/change/")
    page.get_by_label("Max running").fill("2")
    page.get_by_label("Reason").fill("too much")
    page.context.clear_cookies()
    other = page.context.new_page()
    other.goto(f"{stack.api_url}/admin/")
    send_password(other)
    expect(other.get_by_role("link", name="Overview", exact=True)).to_be_visible()
    kind_controls.change(KIND, operator("bob"), "too much", accepting=False)
    page.get_by_role("button", name="Save").click()
    page.get_by_role("link", name="Show the page again").click()
    expect(page.get_by_label("Reason")).to_have_value("too much")
    expect(page.get_by_label("Max running")).to_have_value("2")
    page.get_by_role("button", name="Save").click()
    expect(page.get_by_text("was changed successfully")).to_be_visible()
    control = KindControl.objects.get(kind=KIND)
    assert (control.max_running, control.accepting) == (2, False)


@pytest.mark.release
def test_an_operator_follows_the_overview_searches_and_cancels(stack, page):
    succeed(accept(KIND, publish=False, user=owner("customer")))
    stack.start(sandbox=False, workers=0, dispatchers=0)
    page.clock.install()
    forbidden = watch(page, stack)
    log_in(page, stack)
    page.wait_for_url("**/overview/")
    backlog(60)
    page.mouse.move(0, 0)
    page.clock.fast_forward(10_000)
    expect(page.locator(".counts .state-queued strong")).to_have_text("60")
    bar = page.locator(".charts g", has_text=re.compile(r"· 1\s")).first
    expect(bar.locator(".value")).to_be_hidden()
    bar.locator(".bar").hover()
    expect(bar.locator(".value")).to_be_visible()

    page.get_by_label("Find a call").fill("customer")
    page.keyboard.press("Enter")
    page.locator("#result_list tbody a").click()
    expect(page.locator(".numbers div", has_text="Times completed").locator("dd")).to_have_text("1")

    page.get_by_role("link", name="Overview").click()
    page.locator(".counts .state-queued").click()
    page.wait_for_url(re.compile("state=queued"))
    page.locator("#action-toggle").check()
    page.get_by_text("Select all 60 calls").click()
    page.locator("select[name=action]").select_option("cancel")
    page.locator("button[name=index]").click()
    page.get_by_label("Reason").fill("A bad import.")
    page.get_by_role("button", name="Cancel calls").click()
    expect(page.get_by_text("Applied to 60 calls")).to_be_visible()
    assert Operation.objects.filter(state="cancelled").count() == 60
    assert forbidden == []


@pytest.mark.release
def test_every_page_fits_a_telephone_and_a_desktop(stack: Stack, page: Page) -> None:
    """390 and 1,280 pixels wide, nothing has to be moved sideways. Also in the dark."""
    stack.start(sandbox=False, workers=0, dispatchers=0)
    all_die(3, "a" * 64, "The supplier sent an empty answer: " + "x" * 300)
    page.emulate_media(color_scheme="dark")
    forbidden = watch(page, stack)
    log_in(page, stack)
    letter = Operation.objects.filter(state="dead").earliest("pk")
    pk = letter.letters.get().pk
    run = start()
    page.set_viewport_size({"width": 390, "height": 800})
    for name, address in {
        "overview": "overview/",
        "workers": "worker/",
        "schedules": "schedule/",
        "groups": "lettergroup/",
        "group": f"lettergroup/{'a' * 64}/change/",
        "letters": "deadletter/",
        "letter": f"deadletter/{pk}/change/",
        "edit": f"deadletter/{pk}/edit/",
        "decide": f"deadletter/decide/?action=replay&id={pk}",
        "runs": "replayrun/",
        "run": f"replayrun/{run.pk}/change/",
        "operations": "operation/",
        "operation": f"operation/{letter.pk}/change/",
        "kinds": "kindcontrol/",
        "kind": f"kindcontrol/{KIND}/change/",
        "audit": "auditentry/",
    }.items():
        page.goto(f"{stack.api_url}/admin/operations/{address}")
        picture(page, f"telephone-{name}")
        width = page.evaluate("document.documentElement.scrollWidth")
        assert width <= 390, (name, width)
        page.set_viewport_size({"width": 1280, "height": 800})
        picture(page, f"desktop-{name}")
        assert page.evaluate(HIDDEN_AT_THE_SIDE) == [], name
        page.set_viewport_size({"width": 390, "height": 800})
    assert forbidden == []
