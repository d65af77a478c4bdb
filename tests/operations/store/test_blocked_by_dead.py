"""Operations that a dead one blocks (``on_dead="block"``), statement by statement."""

import uuid
from datetime import timedelta

import pytest
from django.contrib.auth.models import User
from django.db.models.functions import Now
from django.test import Client
from django.utils import timezone

from operations.definitions import registry
from operations.engine.store.first_due import Fronts
from operations.models import DeadLetter, IdempotencyRecord, Operation
from operations.operators.dead_letters.groups import with_blocked
from operations.operators.diagnostics.doctor import causes
from operations.operators.diagnostics.figures import kind_status
from operations.store.accepting import acceptance
from operations.store.claiming import next_up
from operations.store.controls.load_shedding import LoadShedding
from operations.store.ending import deferral, rescue, settlement
from operations.store.ending.ending_types import Done
from operations.store.housekeeping import prune
from operations.store.waiting import unknown_kinds
from tests.lab.accepting import accept, owner
from tests.operations.store.steps import RETENTION
from tests.operations.store.strict_kind import (
    KIND,
    accept_one,
    claim,
    discard,
    due,
    kill,
    letter_of,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database")]

LONG_AGO = dict.fromkeys(("created_at", "not_before", "due_at"), Now() - timedelta(days=2))


def test_it_is_not_woken_sent_or_claimed() -> None:
    """By the settlement, by the dispatcher, or by a stray message."""
    first, second = accept_one(), accept_one()
    assert kill(first) == []
    assert due() == []
    assert claim(second) is None
    third = accept(KIND, publish=False, on="r")
    assert Operation.objects.get(pk=third).sent_at is None
    assert due() == []


def test_control_with_on_dead_continue_the_next_is_woken() -> None:
    first, second = accept_one("scripted.fifo"), accept_one("scripted.fifo")
    assert [envelope.id for envelope in kill(first, "scripted.fifo")] == [second]
    assert claim(second, "scripted.fifo") is not None


def test_a_dead_call_that_a_later_one_has_passed_blocks_nothing() -> None:
    first, second = accept_one(), accept_one()
    kill(first)
    long_ago = timezone.now() - timedelta(days=400)
    passed = uuid.UUID(int=int(long_ago.timestamp() * 1000) << 80)
    IdempotencyRecord.objects.all().delete()
    Operation.objects.filter(pk=second).update(
        id=passed, state="done", epoch=1, finished_at=long_ago, due_at=None, parked=False
    )
    prune.prune()  # must keep the call that has passed
    third, fourth = accept_one(), accept_one()
    assert (due(), blocked()) == ([third], [0])
    assert "block" not in problems()
    kill(third)
    assert (claim(fourth), blocked()) == (None, [0, 1])
    assert "They block 1 later call." in problems()
    discard(first)
    prune.prune()
    assert not Operation.objects.filter(pk=passed).exists()


def blocked():
    return [letter.blocked for letter in with_blocked(DeadLetter.objects.order_by("pk"))]


def problems():
    return " ".join(finding.problem for finding in causes.check_causes())


def test_control_without_its_guard_the_claim_breaks_the_order(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This guard keeps the order; those of the other statements only save messages."""
    guard = "dead.state = 'dead'"
    assert guard in next_up.CLAIM
    monkeypatch.setattr(next_up, "CLAIM", next_up.CLAIM.replace(guard, "false"))
    first, second = accept_one(), accept_one()
    kill(first)
    assert claim(second) is not None


def test_a_rescue_that_makes_it_dead_wakes_nothing() -> None:
    first, _second = accept_one(), accept_one()
    for _ in range(3):
        assert claim(first) is not None
        Operation.objects.filter(pk=first).update(due_at=Now())
        _, woken = rescue.rescue_expired()
    assert Operation.objects.get(pk=first).state == "dead"
    assert woken == []


def test_waiting_for_an_operator_is_no_waiting_for_the_resource() -> None:
    """It never becomes a dead letter of category ``lock``, however long it waits."""
    first, second, third = accept_one(), accept_one(), accept_one()
    long_ago = Now() - timedelta(days=2)
    kill(first)
    Operation.objects.filter(id__in=(second, third)).update(deferred_since=long_ago)
    unknown_kinds.give_up("", second)
    assert deferral.set_aside(second, KIND) is not None
    assert due() == []
    for waiting in Operation.objects.filter(id__in=(second, third)):
        assert (waiting.state, waiting.deferrals, waiting.deferred_since) == ("pending", 0, None)
        assert waiting.parked
    assert Fronts().due([KIND]) == {}


def test_kinds_without_order_on_the_same_resource_are_not_blocked() -> None:
    kill(accept_one())
    waiting, other = accept_one(), accept_one("scripted.local")
    assert due() == [other]
    assert claim(other, "scripted.local") is not None
    assert claim(waiting) is None


def test_only_an_earlier_dead_one_on_the_same_resource_blocks() -> None:
    """Of any kind."""
    kill(accept_one(on="other"))
    earlier = accept_one()
    Operation.objects.filter(pk=earlier).update(priority=-1)
    woken = kill(accept_one("scripted.local"), "scripted.local")
    later = accept_one()
    assert [envelope.id for envelope in woken] == [earlier]
    assert claim(earlier) is not None
    assert claim(later) is None


def test_everything_works_where_no_kind_keeps_an_order(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(registry, "fifo", list)
    monkeypatch.setattr(registry, "blockable", list)
    kind = "scripted.local"
    first, second, third = (accept_one(kind) for _ in range(3))
    assert due() == [first]
    assert [envelope.id for envelope in kill(first, kind)] == [second]
    assert deferral.set_aside(third, kind) is not None
    letters = with_blocked(DeadLetter.objects.all())
    assert list(letters.values_list("blocked", flat=True)) == [0]
    assert {report.blocked for report in kind_status.list_kinds()} == {0}
    LoadShedding().update()
    assert discard(first) == "discarded"
    row = claim(second, kind)
    assert row is not None
    woken = settlement.settle(row, Done(None), retention=RETENTION)
    assert [envelope.id for envelope in woken] == [third]


def test_operators_see_what_waits_for_their_decision() -> None:
    """In the admin on letters and operations, and in the report on kinds."""
    first, second = accept_one(), accept_one()
    accept_one(on="elsewhere")
    kill(first)
    letter = letter_of(first)
    Operation.objects.filter(pk=second).update(**LONG_AGO)
    admin = Client()
    admin.force_login(User.objects.create_superuser("root"))
    for page in (
        "/admin/operations/deadletter/",
        f"/admin/operations/deadletter/{letter.pk}/change/",
    ):
        text = admin.get(page).content.decode()
        assert "Blocked calls" in text
        assert 'class="field-blocked">1</' in text
    page = admin.get(f"/admin/operations/operation/{second}/change/").content.decode()
    assert f"{KIND} {first}" in page
    page = admin.get(f"/admin/operations/operation/{first}/change/").content.decode()
    assert f"{KIND} {first}" not in page.split("Blocked by dead call")[1]
    (report,) = (kind for kind in kind_status.list_kinds() if kind.kind == KIND)
    assert (report.pending, report.blocked) == (2, 1)
    assert report.oldest < 60
    assert discard(first) == "discarded"
    page = admin.get("/admin/operations/deadletter/?state=discarded").content.decode()
    assert 'class="field-blocked">0</' in page
    (report,) = (kind for kind in kind_status.list_kinds() if kind.kind == KIND)
    assert report.blocked == 0


def test_blocked_operations_do_not_start_load_shedding(monkeypatch: pytest.MonkeyPatch) -> None:
    """Their age is no sign of too much load."""
    monkeypatch.setattr("operations.store.controls.load_shedding.INTERVAL", 600)  # a refusal lasts
    kill(accept_one())
    for id in (accept_one(), accept_one("scripted.fifo", on="x")):
        Operation.objects.filter(pk=id).update(**LONG_AGO)
    LoadShedding().update()
    assert acceptance.refusal(KIND, owner()) is None
    assert acceptance.refusal("scripted.fifo", owner()) is not None


@pytest.mark.parametrize(
    ("scope", "is_said"), [("south", True), ("north/imports", False), ("", False)]
)
def test_the_page_and_doctor_say_that_another_tenant_waits(scope, is_said) -> None:
    first, second, elsewhere = accept_one(), accept_one(), accept_one(on="elsewhere")
    for id, its_scope in (first, "north"), (second, scope), (elsewhere, "west"):
        Operation.objects.filter(pk=id).update(scope=its_scope)
    kill(first)
    assert claim(second) is None
    admin = Client()
    admin.force_login(User.objects.create_superuser("root"))
    page = admin.get(f"/admin/operations/deadletter/{letter_of(first).pk}/change/")
    for text in page.text, problems():
        assert ("Calls of other tenants" in text) == is_said
