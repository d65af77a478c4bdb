"""Operators discard and replay drifts in the admin."""

import uuid
from typing import Any

import httpx
import pytest
from django.conf import settings
from django.contrib.auth.models import Permission, User
from django.db.models import F
from django.test import Client as Browser

from inventory.models import Product
from operations.dead_letters import drift
from operations.models import AuditEntry, DeadLetter, Operation, ReplayRun
from operations.operators.dead_letters.system_user import system_user
from operations.store.controls import kind_controls
from operations.store.controls.audit import Author
from operations.store.ending import cancellation
from purchases import gateway
from purchases.models import PurchaseState
from purchases.reconciliation.recheck_operation import RECHECK_KIND
from purchases.reconciliation.repair_operation import REPAIR_KIND
from purchases.reconciliation.repairs import MAX_REPAIRS
from tests.operations.operators.dead_letters.dead import advance
from tests.purchases.market import PRICE, Market
from tests.purchases.reconciliation.runs import charge, compare_all, open_drifts, run

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]

ADDRESS = "/admin/operations/deadletter/"


@pytest.fixture(autouse=True)
def _settings(settings: Any) -> None:
    settings.STRIPE_API_KEY = "sk_test_sandbox"


@pytest.fixture
def browser(database: str) -> Browser:
    """Logged in as an operator who may only decide on dead letters."""
    user = User.objects.create(username="operator", is_staff=True)
    needed = ("view_deadletter", "replay_deadletter", "discard_deadletter", "view_replayrun")
    for codename in needed:
        permission = Permission.objects.filter(codename=codename).first()
        assert permission is not None
        user.user_permissions.add(permission)
    browser = Browser()
    browser.force_login(user)
    return browser


def decide(browser: Browser, action: str, reason: str, *letters: DeadLetter) -> str:
    """Start a run over these letters and carry it out; return the text of its page."""
    ids = ",".join(str(row.pk) for row in letters)
    form = {"reason": reason, "canary": 0, "rate": 100, "failure_limit": 1}
    answer = browser.post(f"{ADDRESS}decide/?action={action}&id={ids}", form)
    if answer.status_code != 302:
        return answer.content.decode()
    advance(ReplayRun.objects.latest("pk"), 3)
    return browser.get(answer.headers["Location"]).content.decode()


def letter(name: str = "") -> DeadLetter:
    """The open dead letter of a drift."""
    rows = DeadLetter.objects.filter(category="drift", state="open")
    return rows.get(error_type=name) if name else rows.get()


def recheck(market: Market) -> Operation:
    """Make the attempts at the recheck that a replay has started."""
    id = Operation.objects.get(kind=RECHECK_KIND, state="pending").pk
    return market.work(id, RECHECK_KIND)


def refunded_in_part(market: Market) -> uuid.UUID:
    """A confirmed purchase of which one cent is refunded."""
    id = market.buy().pk
    refund(market, id)
    return id


def refund(market: Market, id: uuid.UUID) -> None:
    answer = httpx.post(
        f"{settings.STRIPE_API_BASE}/v1/refunds",
        data={"payment_intent": market.purchase(id).charge, "amount": "1"},
        headers={"Authorization": "Bearer sk_test_sandbox"},
    )
    answer.raise_for_status()


def test_a_discarded_drift_is_reported_again_only_when_it_changes(
    market: Market, browser: Browser
) -> None:
    """Discarding needs a reason and a permission, and is in the audit log."""
    id = refunded_in_part(market)
    assert run(market)["reported"] == 1
    assert "This field is required." in decide(browser, "discard", " ", letter())
    decide(browser, "discard", "The customer kept one thing less.", letter())
    row = DeadLetter.objects.get()
    assert (row.state, row.reason) == ("discarded", "The customer kept one thing less.")
    assert row.decided_by is not None
    assert row.decided_by.username == "operator"
    entry = AuditEntry.objects.get(action="letter.discard")
    assert entry.subject == f"letter:{row.pk}"
    assert (entry.author_name, entry.reason) == ("operator", row.reason)
    assert run(market)["reported"] == 0
    refund(market, id)
    assert run(market)["reported"] == 1
    assert letter().message == f"2 of {PRICE} were refunded."
    assert run(market)["reported"] == 0
    assert DeadLetter.objects.count() == 2


def test_a_replayed_drift_that_still_exists_is_reported_again(
    market: Market, browser: Browser
) -> None:
    refunded_in_part(market)
    run(market)
    first = letter()
    decide(browser, "replay", "looked at it", first)
    assert open_drifts() == []
    assert recheck(market).result == {"repaired": 0, "reported": 1}
    assert letter().pk != first.pk
    assert run(market)["reported"] == 0
    assert open_drifts() == ["DoneButRefunded"]
    assert AuditEntry.objects.filter(action="letter.replay").count() == 1
    decide(browser, "replay", "", first)  # it is closed
    assert Operation.objects.filter(kind=RECHECK_KIND).count() == 1


def test_a_replayed_drift_that_is_gone_is_not_reported(market: Market, browser: Browser) -> None:
    Product.objects.update(reserved=3)
    run(market)
    Product.objects.update(reserved=0)
    decide(browser, "replay", "mended by hand", letter("HeldForNobody"))
    assert recheck(market).result == {"repaired": 0, "reported": 0}
    assert run(market)["reported"] == 0
    Product.objects.update(reserved=3)
    assert run(market)["reported"] == 1, "a drift that returns is reported again"


def test_what_can_be_repaired_now_is_repaired_by_a_replay(market: Market, browser: Browser) -> None:
    """The second charge of a purchase, after the first one was refunded."""
    id = market.buy().pk
    second = charge(id)
    run(market)
    assert open_drifts() == ["ChargedTwice"]
    # The purchase is undone in the meantime, so the second charge is refunded too.
    gateway.refund("by-hand", market.purchase(id).charge)
    type(market.purchase(id)).objects.update(state=PurchaseState.REFUNDED)
    Operation.objects.filter(pk=id).update(state="cancelled", result=None, error={})
    decide(browser, "replay", "", letter())
    assert recheck(market).result == {"repaired": 1, "reported": 0}
    assert market.work(Operation.objects.get(kind=REPAIR_KIND).pk, REPAIR_KIND).state == "done"
    assert gateway.retrieve(second).status == "refunded"
    assert open_drifts() == []


@pytest.mark.parametrize("helps", [True, False])
def test_a_replay_tries_one_more_repair(market: Market, browser: Browser, helps: bool) -> None:
    """It reports the drift again if this repair has no effect either."""
    made = charge(market.buy(payment_method="pm_card_chargeDeclined").pk)
    for _ in range(MAX_REPAIRS + 1):
        compare_all()
        for repair in Operation.objects.filter(kind=REPAIR_KIND, state="pending"):
            assert cancellation.cancel(repair.pk, owner=system_user(), versions=None) is not None
    assert open_drifts() == ["RepairedInVain"]
    decide(browser, "replay", "It is not cancelled this time.", letter())
    id = Operation.objects.get(kind=RECHECK_KIND).pk
    market.attempt(id, RECHECK_KIND)
    assert Operation.objects.get(pk=id).state == "pending", "it waits for the repair"
    repair = Operation.objects.get(kind=REPAIR_KIND, state="pending")
    if helps:
        assert market.work(repair.pk, REPAIR_KIND).state == "done"
    else:
        assert cancellation.cancel(repair.pk, owner=system_user(), versions=None) is not None
    assert market.work(id, RECHECK_KIND).state == "done"
    assert gateway.retrieve(made).status == ("refunded" if helps else "succeeded")
    assert open_drifts() == ([] if helps else ["RepairedInVain"])
    assert run(market)["reported"] == 0


def test_a_recheck_waits_for_the_gateway(market: Market, browser: Browser) -> None:
    """It is retried like any other operation."""
    refunded_in_part(market)
    run(market)
    decide(browser, "replay", "", letter())
    market.sandbox.faults(gateway={"mode": "error", "reads": True})
    id = Operation.objects.get(kind=RECHECK_KIND).pk
    market.attempt(id, RECHECK_KIND)
    assert Operation.objects.get(pk=id).state == "pending"
    market.sandbox.faults()
    assert recheck(market).state == "done"
    assert open_drifts() == ["DoneButRefunded"]


def test_an_open_letter_is_updated(market: Market) -> None:
    """There is one dead letter for each drift."""
    id = refunded_in_part(market)
    run(market)
    refund(market, id)
    assert run(market)["reported"] == 0
    assert letter().message == f"2 of {PRICE} were refunded."
    Product.objects.update(reserved=F("reserved") + 2)
    assert run(market)["reported"] == 1
    held = letter("HeldForNobody").message
    market.sandbox.faults(gateway={"mode": "drop_reply"})
    market.attempt(market.order())
    market.sandbox.faults()
    assert market.stock()[1] == 3
    assert run(market)["reported"] == 0, "purchases in progress change nothing"
    assert letter("HeldForNobody").message == held
    assert DeadLetter.objects.count() == 2


def test_some_letters_can_only_be_discarded(market: Market, browser: Browser) -> None:
    """Drifts without a recheck, and unreadable messages. It needs a permission."""
    drift.report("scripted.local", "Odd", "x", "Something is odd.")
    message = DeadLetter.objects.create(
        body=b"\xff", queue="dead_letter", category="unroutable", error_type="Undecodable",
        message_id="m1", signature="s", state="open", created_at="2026-01-01T00:00:00Z",
    )  # fmt: skip
    odd = letter()
    told = decide(browser, "replay", "", odd, message)
    assert "Discard this dead letter" in told
    assert ReplayRun.objects.get().skipped == 2
    assert not AuditEntry.objects.exclude(action="run.start").exists()
    decide(browser, "discard", "It was a test.", odd, message)
    assert set(DeadLetter.objects.values_list("state", flat=True)) == {"discarded"}
    assert AuditEntry.objects.filter(action="letter.discard").count() == 2
    assert not drift.report("scripted.local", "Odd", "x", "Something is odd.")
    stranger = Browser()
    user = User.objects.create(username="other", is_staff=True)
    user.user_permissions.add(*Permission.objects.filter(codename="view_deadletter"))
    stranger.force_login(user)
    assert drift.report("scripted.local", "Odd", "x", "It is odder.")
    decide(stranger, "discard", "I may not.", letter())
    decide(stranger, "replay", "I may not.", letter())
    assert letter().message == "It is odder."


def test_a_refused_replay_leaves_the_letter_open(market: Market, browser: Browser) -> None:
    """The audit log has no entry."""
    refunded_in_part(market)
    run(market)
    kind_controls.change(RECHECK_KIND, Author("t"), "r", accepting=False)
    assert "not accepted now" in decide(browser, "replay", "", letter())
    assert open_drifts() == ["DoneButRefunded"]
    assert not AuditEntry.objects.filter(action="letter.replay").exists()
    assert not Operation.objects.filter(kind=RECHECK_KIND).exists()
