"""A backlog delays neither a higher priority nor another owner or scope."""

from collections import Counter

import pytest
from django.db import connection
from django.db.models import F
from django.db.models.functions import Mod, Now
from django.test.utils import CaptureQueriesContext

from operations.definitions import registry
from operations.engine.broker import get_broker
from operations.engine.store import candidates
from operations.engine.store.candidates import FEW
from operations.engine.store.first_due import Fronts
from operations.models import Operation
from operations.store.ending import settlement
from operations.store.ending.ending_types import Done
from operations.store.waiting import outbox
from tests.lab.accepting import accept, backlog, owner
from tests.lab.query_plans import explained
from tests.lab.waiting import wait_until
from tests.operations.store.steps import RETENTION, claim, pull

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]

KIND = "scripted.local"
IN_BROKER = Operation.objects.filter(state="pending", sent_at__isnull=False)


def one(on="", **columns):
    id = accept(publish=False, on=on)
    Operation.objects.filter(pk=id).update(**columns)
    return id


def next_ids(limit):
    return [envelope.id for envelope in outbox.enqueue_due([KIND], limit)]


def test_higher_priorities_go_first_and_equal_ones_keep_their_order(db):
    low, first, high, second, top = (one(priority=p) for p in (-32768, 0, 5, 0, 32767))
    assert next_ids(3) == [top, high, first]
    assert next_ids(3) == [second, low]


def test_a_higher_priority_is_next_on_its_resource(database, broker):
    _, high, top = (one("r", priority=p) for p in (0, 1, 2))
    assert next_ids(10) == [top]
    (woken,) = settlement.settle(claim(top).row, Done(None), retention=RETENTION)
    assert woken.id == high


@pytest.mark.parametrize("room", [1, 2, 12])
def test_owners_and_scopes_take_turns(db, room):
    for user, scope in [(None, "a"), (None, "b"), (owner(), "a"), (owner("other"), "")]:
        backlog(30, user=user, analyze=False)
        Operation.objects.filter(scope="").update(scope=scope)
    for _ in range(12 // room):
        next_ids(room)
    assert list(Counter(IN_BROKER.values_list("owner", "scope")).values()) == [3] * 4


def test_what_a_small_lane_leaves_goes_to_a_large_one(db):
    backlog(100, analyze=False)
    small = one()
    sent = next_ids(20)
    assert len(sent) == 20
    assert small in sent[:2]


@pytest.mark.parametrize("analyzed", [False, True])
@pytest.mark.parametrize("spread", [{}, {"scope": F("seq")}, {"resource": F("seq")}])
def test_choosing_does_not_read_the_backlog(database, analyzed, spread):
    backlog(3_000, analyze=False)
    Operation.objects.update(**spread)
    backlog(0, analyze=analyzed)
    with explained() as statements:
        assert list(Fronts().due([KIND])) == [KIND]
        assert len(next_ids(20)) == 20
    assert [statement for statement in statements if statement.rows > 100] == []


def pulled(count, line=None):
    return [pull(KIND, line) for _ in range(count)]


@pytest.mark.parametrize("lanes", [2, 3, 3 * FEW])
@pytest.mark.parametrize("keeps_its_look", [True, False], ids=["short jobs", "long jobs"])
def test_a_worker_serves_lanes_in_turn(db, monkeypatch, lanes, keeps_its_look):
    monkeypatch.setattr(candidates, "FRESH", 3600)
    monkeypatch.setattr(candidates, "LONGEST", 3600)
    backlog(lanes * 20, analyze=False)
    Operation.objects.update(scope=Mod("seq", lanes))
    rows = pulled(3 * lanes, candidates.Candidates(registry.get(KIND)) if keeps_its_look else None)
    assert list(Counter(row.scope for row in rows).values()) == [3] * lanes
    assert len({row.scope for row in rows[:lanes]}) == lanes


def test_a_new_priority_is_next_once_the_look_is_old(db, monkeypatch):
    monkeypatch.setattr(candidates, "FRESH", 3600)
    monkeypatch.setattr(candidates, "LONGEST", 3600)
    backlog(50, analyze=False)
    known = candidates.Candidates(registry.get(KIND))
    assert pull(KIND, known)
    urgent = one(priority=1)
    assert pull(KIND, known).id != urgent
    monkeypatch.setattr(candidates, "LONGEST", 0)
    assert pull(KIND, known).id == urgent


@pytest.mark.new_database
def test_a_backlog_costs_a_look_for_many_claims(database, monkeypatch):
    monkeypatch.setattr(candidates, "FRESH", 3600)
    monkeypatch.setattr(candidates, "LONGEST", 3600)
    backlog(300)
    with CaptureQueriesContext(connection) as statements:
        assert all(pulled(200, candidates.Candidates(registry.get(KIND))))
    assert len(statements) < 220


@pytest.mark.release
@pytest.mark.new_database
@pytest.mark.parametrize("is_guarded", [True, False])
def test_entries_that_await_a_vacuum_are_not_read_for_each_job(database, monkeypatch, is_guarded):
    """Also what came without a wake-up is found, behind the last operation."""
    monkeypatch.setattr(candidates, "PER_PAGE", 10 if is_guarded else 0)
    monkeypatch.setattr(candidates, "LONGEST", 3600)
    backlog(10_000, user=owner())
    Operation.objects.update(state="cancelled", finished_at=Now(), due_at=None)
    known = candidates.Candidates(registry.get(KIND))

    def pages_of_a_job():
        id = one()
        with explained() as statements:
            assert pull(KIND, known).id == id
            assert pull(KIND, known) is None
        return sum(statement.pages for statement in statements)

    pages_of_a_job()
    assert (pages_of_a_job() < 100) == is_guarded


@pytest.mark.release
def test_with_10_000_waiting_others_start_within_200(stack):
    backlog(10_000, user=owner())
    stack.start(apis=0, workers=0, sandbox=False)
    wait_until(lambda: get_broker().count_ready(KIND))
    ids = [one(priority=1), one(scope="small"), one(owner=owner("other"))]
    stack.scale_workers(1)
    late = Operation.objects.filter(pk__in=ids, state="done")
    wait_until(lambda: late.count() == 3)
    assert Operation.objects.filter(epoch__lt=late.latest("epoch").epoch).count() < 200
