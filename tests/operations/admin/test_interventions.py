"""What the top of an operation's page says, and the actions there and in the command."""

import re
from datetime import UTC, datetime, timedelta

import pytest
from django.contrib.auth.models import Group
from django.core.management import CommandError
from django.db.models.functions import Now
from django.utils import translation
from pydantic import SecretStr

from operations import Refused, operation, testing
from operations.definitions import registry
from operations.models import AuditEntry, DeadLetter, Operation, Signal
from operations.operators.erasure import personal_data
from operations.store.controls import kind_controls
from operations.store.waiting.expiry import expire
from tests.lab.accepting import operator, owner
from tests.lab.commands import command as run
from tests.lab.commands import read
from tests.operations.admin.call_pages import LIST, confirmation
from tests.operations.operators.dead_letters.pages import LETTERS
from tests.operations.operators.dead_letters.pages import read as page_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "db", "locks")]
DAY = timedelta(days=1)


def top(client, id):
    page = page_of(client, f"{LIST}{id}/change/")
    assert page.index('class="card situation') < page.index("Timeline")
    return re.search(r'<section class="card situation.*?</section>', page, re.DOTALL)[0]


def again(id, *options):
    return read("sekali", "calls", "run-again", id, "--reason", "restocked", *options)["id"]


@pytest.fixture
def approval():
    @operation("shop.approve", atomic=False)
    def approve(claim) -> list:
        return [claim.wait_for("manager"), claim.wait_for("finance", timeout=DAY)]

    handle = approve.enqueue()
    testing.drain()
    return handle


@pytest.fixture
def ship():
    """It fails until ``ship.stock`` has an item, and notes its calls in ``ship.calls``."""

    @operation("shop.ship", resource="order:{order}")
    def ship(claim, order: int, at: datetime | None = None, pin: SecretStr | None = None) -> None:
        if not stock:
            raise Refused("out_of_stock", "<b>Nothing</b> is left.")
        context = claim.owner_id, claim.scope, translation.get_language()
        calls.append((order, at, pin and pin.get_secret_value(), *context))

    ship.stock, ship.calls = stock, calls = [], []
    return ship


def test_a_dead_operation_shows_its_error_and_replay_first(chief, staff):
    @operation("shop.print", personal=["name"])
    def print_label(name: str) -> None:
        raise KeyError(f"<b>no paper</b> for {name}")

    id = print_label.enqueue("Lovelace").id
    testing.drain(skip_waits=True, raise_errors=False)
    shown = top(chief, id)
    assert "KeyError" in shown
    assert "&lt;b&gt;no paper&lt;/b&gt;" in shown
    assert "Lovelace" not in shown
    replay = re.search(r'href="([^"]+)">Replay', shown)[1].replace("&amp;", "&")
    assert chief.get(replay).context["preview"].count == 1
    assert "Replay" not in top(staff("view_operation", "view_deadletter"), id)
    with pytest.raises(CommandError, match="Replay its dead letter"):
        again(id)


@pytest.mark.parametrize("compensate", [None, lambda _claim, _data: None])
def test_a_discard_is_said_to_undo_effects_only_if_the_kind_can(chief, compensate):
    @operation("shop.book", atomic=False, compensate=compensate)
    def book(claim, seat: int) -> None:
        claim.step("reserve", lambda: seat)
        raise KeyError("no courier")

    book.enqueue(1)
    testing.drain(skip_waits=True, raise_errors=False)
    letter = DeadLetter.objects.get().pk
    with pytest.raises(CommandError) as edit:
        run("sekali", "dead-letters", "edit", letter, "--set", "seat=2", "--reason", "x")
    pages = (f"{LETTERS}{letter}/change/", f"{LETTERS}decide/?action=discard")
    for text in (str(edit.value), *(page_of(chief, page) for page in pages)):
        assert ("undo them" in text, "leaves them" in text) == (bool(compensate), not compensate)


def test_an_operation_that_is_being_retried_shows_its_last_error_and_can_run_now(chief):
    @operation("shop.print", retry_backoff=[3_600], retry_jitter=False)
    def print_label() -> None:
        raise ConnectionError("No printer.")

    id = print_label.enqueue().id
    testing.drain(raise_errors=False)
    for text in ("not due yet", "failed: ConnectionError: No printer.", "Run now"):
        assert text in top(chief, id)
    run("sekali", "calls", "run-now", id, "--reason", "plugged in")
    assert "not due yet" not in top(chief, id)


def test_a_stuck_approval_gets_its_signal_from_the_page_and_from_the_command(chief, approval):
    url = re.search(r'href="([^"]+)">Send a signal', top(chief, approval.id))[1]
    assert "<strong>manager</strong>" in page_of(chief, url)
    form = {"name": "manager", "value": '{"by": "Lovelace"}', "reason": "by phone"}
    for field, value in (("value", "False"), ("value", f'"{"x" * 300_000}"'), ("reason", " ")):
        assert list(chief.post(url, form | {field: value}).context["form"].errors) == [field]
    assert not Signal.objects.exists()
    assert "was sent" in chief.post(url, form, follow=True).text
    assert "has arrived already" in chief.post(url, form, follow=True).text
    testing.drain()
    assert "Nothing was sent" in chief.post(url, form, follow=True).text, "the page is stale"

    send = ("sekali", "calls", "signal", "--reason", "by mail", "--by", "chief")
    for wrong, text in ((["finanse"], "signal 'finance'"), (["finance", "--value=no"], "JSON")):
        with pytest.raises(CommandError, match=text):
            run(*send, *wrong, approval.id)
    run(*send, "finance", approval.id, "--value", "false")
    testing.drain()
    assert approval.wait(0) == [{"by": "Lovelace"}, False]
    assert list(
        AuditEntry.objects.order_by("pk").values_list("author_name", "reason", "after")
    ) == [
        ("chief", "by phone", {"signal": "manager"}),
        ("chief", "by mail", {"signal": "finance"}),
    ]
    assert "Send a signal" not in top(chief, approval.id)
    assert "does not wait" in page_of(chief, url)


@pytest.mark.parametrize(("typed", "value"), [("", None), ('""', ""), ("[]", []), ("0", 0)])
def test_an_empty_value_stays_what_it_is(chief, approval, typed, value):
    chief.post(f"{LIST}{approval.id}/signal/", {"name": "manager", "value": typed, "reason": "x"})
    approval.signal("finance")
    testing.drain()
    assert approval.wait(0) == [value, None]


def test_each_action_needs_its_permission_which_operators_have(staff, approval):
    viewer, url = staff("view_operation", "run_operation"), f"{LIST}{approval.id}/signal/"
    assert "Send a signal" not in top(viewer, approval.id)
    assert viewer.get(url).status_code == 403
    assert viewer.post(url, {"name": "manager", "reason": "x"}).status_code == 403
    approval.cancel()
    testing.drain()
    assert "Run again" not in top(viewer, approval.id)
    selection = {"action": "run_again", "_selected_action": approval.id}
    assert viewer.post(LIST, selection).status_code == 403
    assert AuditEntry.objects.filter(reason__startswith="Refused").count() == 2
    assert "Run again" in top(staff("view_operation", "rerun_operation"), approval.id)
    for codename in ("signal_operation", "rerun_operation"):
        assert Group.objects.get(permissions__codename=codename).name == "operator"


def test_a_failed_operation_runs_again_with_its_arguments_and_context(chief, ship, settings):
    settings.SEKALI_MIDDLEWARE = ["operations.middleware.Locale"]
    at = datetime(2026, 1, 1, tzinfo=UTC)
    call = ship.using(owner=owner(), scope="eu", key="order-7", priority=3)
    with translation.override("id"):
        old = call.enqueue(7, at, SecretStr("1234")).id
    testing.drain()
    assert "out_of_stock: &lt;b&gt;Nothing" in top(chief, old)
    ship.stock.append("book")
    submit = confirmation(chief, "run_again", old)
    assert "It repeats" in submit()
    assert "Enqueued 0 new" in submit()
    testing.drain()
    assert ship.calls == [(7, at, "1234", owner(), "eu", "id")]
    new = Operation.objects.exclude(pk=old).get()
    assert (new.state, new.resource, new.priority) == ("done", "order:7", 3)
    assert f"{LIST}{new.pk}/change/" in top(chief, old)
    assert f"{LIST}{old}/change/" in top(chief, new.pk)
    assert str(old) in run("sekali", "calls", "show", new.pk)
    assert call.enqueue(7, at, SecretStr("1234")).state == "failed", "the key stays with the old"
    entry = AuditEntry.objects.get(action="operation.run_again")
    assert (entry.author_name, entry.reason) == ("chief", "incident")
    for id, text in ((old, "already"), (new.pk, "It is done")):
        with pytest.raises(CommandError, match=text):
            again(id)


def test_cancelled_and_expired_operations_run_again_from_the_command(ship):
    cancelled, expired = ship.enqueue(1).id, ship.using(expires=DAY).enqueue(2).id
    with pytest.raises(CommandError, match="--reason"):
        run("sekali", "calls", "cancel", cancelled)
    run("sekali", "calls", "cancel", cancelled, "--reason", "by mistake")
    Operation.objects.filter(pk=expired).update(expires_at=Now() - DAY)
    assert expire() == 1
    with pytest.raises(CommandError, match="does not apply"):
        run("sekali", "calls", "run-now", expired, "--reason", "late")
    ship.stock.append("book")
    again(cancelled)
    again(expired)
    testing.drain()
    assert sorted(call[0] for call in ship.calls) == [1, 2]


def test_what_cannot_run_again_says_why_and_leaves_nothing(chief, ship):
    erased, other = ship.using(owner=owner()).enqueue(1).id, ship.enqueue(2).id
    testing.drain()
    personal_data.erase(owner())
    assert "no longer stored" in top(chief, erased)
    assert "Run again" not in top(chief, erased)
    kind_controls.change("shop.ship", operator(), "an incident", accepting=False)
    page = confirmation(chief, "run_again", erased, other)()
    assert page.count("1 could not run again") == 2
    Operation.objects.update(payload_revision=2)
    with pytest.raises(CommandError, match="no longer fit"):
        again(other)
    del registry._kinds["shop.ship"]
    assert "does not know the task" in top(chief, other)
    assert Operation.objects.count() == 2
    assert not AuditEntry.objects.filter(action__startswith="operation").exists()


def test_old_arguments_do_not_replace_those_of_a_debounced_operation():
    @operation("shop.index", unique="{product}", debounce=DAY)
    def index(product: int, price: int) -> None: ...

    old = index.enqueue(1, price=10)
    old.cancel()
    waiting = index.enqueue(1, price=20).id
    with pytest.raises(CommandError, match=str(waiting)):
        again(old.id, "--force")
    assert Operation.objects.get(pk=waiting).payload["price"] == 20


def test_all_times_of_an_operation_are_in_one_zone(chief, approval, settings):
    settings.TIME_ZONE = "Asia/Kolkata"
    approval.signal("manager")
    testing.drain()
    row = Operation.objects.get()
    row.logs.create(attempt=1, started_at=row.created_at, text="20:00:00.123 INFO shop: packed\n")
    for text in (page_of(chief, f"{LIST}{row.pk}/change/"), run("sekali", "calls", "show", row.pk)):
        assert "Time zone: Asia/Kolkata" in text
        assert "01:30:00.123 INFO" in text
        assert set(re.findall(r"\d\d(\+\d\d:\d\d)", text)) == {"+05:30"}
