"""Who dispatches, and when a dispatcher may rescue."""

import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial

import pytest
from django.db import connection, transaction
from django.db.models import F
from django.db.models.functions import Now
from django.utils import timezone

from operations.calling.broker.errors import BrokerUnavailable
from operations.models import Heartbeat, Node, Operation
from operations.running.dispatch import duties, presence, turns
from operations.running.dispatch.dispatcher import Dispatcher
from operations.running.dispatch.presence import Presence, in_background
from operations.store.database import execute
from operations.store.database.dedicated import dedicated
from operations.store.ending import rescue
from operations.store.ending.rescue import rescue_expired
from operations.store.running import heartbeats
from sekali.conf import conf
from tests.lab.accepting import accept
from tests.lab.nodes import add_node
from tests.lab.waiting import PATIENCE, wait_until
from tests.operations.store.steps import claim, expire

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]

MINUTE = timedelta(minutes=1)


@pytest.fixture(autouse=True)
def _time_passes_only_when_told(monkeypatch):
    monkeypatch.setattr(presence, "SILENCE", 40)
    monkeypatch.setattr(presence, "GAP", 50)


def joined(abilities="a"):
    node = Presence("dispatcher", "node")
    node.renew(abilities)
    return node


def dispatching(*nodes, abilities="a"):
    for node in nodes:
        node.renew(abilities)
    return [node.dispatches for node in nodes]


def fall_silent(node):
    Node.objects.filter(pk=node.id).update(seen_at=Now() - MINUTE)


def step_back(node):
    node.step_back()
    node.renew("a")


@pytest.mark.parametrize("leave", [fall_silent, Presence.sign_off, step_back])
def test_one_node_dispatches_and_the_next_takes_over(leave):
    first, second, third = joined(), joined(), joined()
    assert dispatching(third, second, first) == [False, False, True]
    leave(first)
    assert dispatching(third, second) == [False, True]


def test_a_node_that_returns_does_not_take_its_place_back():
    first, second = joined(), joined()
    fall_silent(first)
    assert dispatching(second, first, second) == [True, False, True]


def test_a_node_dispatches_unless_another_can_do_all_that_it_can():
    beat, worker, other_release = joined("a"), joined("ab"), joined("c")
    assert [beat.dispatches, worker.dispatches, other_release.dispatches] == [True] * 3
    Node.objects.update(in_line_since=F("in_line_since") - MINUTE)
    assert dispatching(beat) == [False]
    assert dispatching(worker, abilities="ab") == [True]
    worker.sign_off()
    assert dispatching(beat) == [True]


def test_a_worker_without_a_dispatcher_is_not_in_line():
    assert [joined("").dispatches, joined("a").dispatches] == [False, True]


def test_all_dispatch_if_the_role_may_not_write_the_record(caplog):
    with connection.cursor() as cursor:
        cursor.execute("REVOKE INSERT ON operations_node FROM CURRENT_USER")
    try:
        assert dispatching(joined(), joined()) == [True, True]
    finally:
        with connection.cursor() as cursor:
            cursor.execute("GRANT INSERT ON operations_node TO CURRENT_USER")
    assert "node_not_recorded" in caplog.text


def broker_is_down():
    raise BrokerUnavailable("refused")


def test_a_node_that_cannot_reach_its_broker_lets_the_next_one_try(monkeypatch):
    monkeypatch.setattr(duties, "_intervals", {})
    first, second = joined(), joined()
    Dispatcher(None, first).round()
    assert dispatching(first, second) == [True, False]
    duties.add(f"{__name__}.broker_is_down")
    Dispatcher(None, first).round()
    assert dispatching(first, second) == [False, True]


@pytest.mark.parametrize(("rounds", "expected"), [(1, [True, False]), (2, [False, True])])
def test_a_node_whose_rounds_keep_failing_lets_the_next_one_try(monkeypatch, rounds, expected):
    monkeypatch.setattr(Dispatcher, "round", lambda _: 1 / 0)
    first, second = joined(), joined()
    left = reversed(range(rounds))
    Dispatcher(None, first).run(lambda _: not next(left))
    assert dispatching(first, second) == expected


@pytest.mark.new_database
def test_a_node_whose_round_hangs_stays_listed_and_lets_the_next_one_try(monkeypatch):
    goes_on = threading.Event()
    monkeypatch.setattr(Dispatcher, "run", lambda *_: goes_on.wait(PATIENCE))
    monkeypatch.setattr(presence, "LONGEST_ROUND", 0.05)
    first = Presence("dispatcher", "first")
    with in_background("first", partial(turns.take_turns, first, None)):
        row, second = wait_until(Node.objects.first), Presence("dispatcher", "second")
        wait_until(lambda: dispatching(second, abilities=row.abilities) == [True])
        wait_until(Node.objects.filter(pk=row.pk, seen_at__gt=row.seen_at).exists)
        goes_on.set()


@pytest.fixture
def expired():
    id = accept(publish=False)
    claim(id)
    expire(id)


def is_rescued_by(node):
    Dispatcher(None, node).round()
    return Operation.objects.get().state == "pending"


def lose_connection(node):
    connection.connection.close()
    node.renew("a")


@pytest.mark.parametrize("outage", [fall_silent, lose_connection])
def test_after_an_outage_workers_get_the_length_of_a_claim(expired, outage):
    node = joined()
    outage(node)
    node.renew("a")
    assert not is_rescued_by(node)
    assert not is_rescued_by(joined())
    Node.objects.update(steady_since=Now() - MINUTE)
    node.renew("a")
    assert is_rescued_by(node)


@pytest.mark.parametrize(
    ("error", "is_outage"),
    [
        ("lock_not_available", False),
        ("program_limit_exceeded", False),
        ("admin_shutdown", True),
        ("read_only_sql_transaction", True),
    ],
)
def test_a_step_that_always_fails_is_no_outage(monkeypatch, error, is_outage):
    step = partial(execute, f"DO 'BEGIN RAISE {error}; END'", {})
    monkeypatch.setattr(duties, "load", lambda: [(0, step)])
    node = joined()
    Dispatcher(None, node).round()
    node.renew("a")
    assert node.is_steady != is_outage


@pytest.mark.parametrize("has_witness", [True, False])
def test_a_new_node_waits_for_silent_workers_unless_another_saw_no_outage(expired, has_witness):
    if has_witness:
        joined()
    add_node(silent_for=60)
    assert is_rescued_by(joined()) == has_witness


def test_nobody_is_rescued_while_heartbeats_cannot_connect(expired, postgres):
    node, name = joined(), connection.settings_dict["NAME"]
    with postgres.connect() as admin:
        admin.execute(f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS false')
        try:
            assert not is_rescued_by(node)
        finally:
            admin.execute(f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS true')
    node.renew("a")
    assert not is_rescued_by(node)
    Node.objects.update(steady_since=Now() - MINUTE)
    node.renew("a")
    assert is_rescued_by(node)


def test_a_rescue_that_the_outage_has_held_up_does_nothing(expired):
    assert rescue_expired(until=timezone.now() - MINUTE) == ([], [])
    assert rescue_expired(until=timezone.now() + MINUTE)[0]


def behind_a_migration(table, renew, *, seconds):
    """Keep renewing while a migration locks the table. Return when it has ended."""
    has_ended = threading.Event()

    def keep_renewing():
        with dedicated():
            while not has_ended.wait(0.02):
                renew()

    with ThreadPoolExecutor() as pool, transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(f"LOCK TABLE {table}")
        pool.submit(keep_renewing)
        try:
            waits = "SELECT FROM pg_locks WHERE relation = %s::regclass AND NOT granted"
            wait_until(lambda: execute(waits, [table]), message="The renewal ignores the lock.")
        finally:
            has_ended.set()
        cursor.execute("SELECT clock_timestamp() FROM pg_sleep(%s)", [seconds])
        return cursor.fetchone()[0]


@pytest.mark.parametrize("table", ["operations_operation", "operations_heartbeat"])
def test_a_migration_that_holds_up_renewals_is_an_outage_for_a_node_without_claims(
    expired, monkeypatch, table
):
    node = joined()
    behind_a_migration(table, partial(node.renew, "a"), seconds=0.5)
    monkeypatch.setattr(presence, "GAP", 0.5)
    node.renew("a")
    monkeypatch.setattr(presence, "GAP", 50)
    node.renew("a")
    assert not is_rescued_by(node)


@pytest.mark.parametrize("by_holder", [True, False])
def test_a_renewal_that_has_waited_for_a_migration_lasts_as_long_as_any(by_holder):
    row = claim(accept(publish=False)).row
    renew = partial(heartbeats.renew_all, [row])
    if by_holder:
        renew = partial(heartbeats.renew_by_holder, {row.claimed_by: row.id})
    unlocked = behind_a_migration("operations_operation", renew, seconds=0)
    assert Heartbeat.objects.get().expires_at > unlocked + timedelta(seconds=conf.SEKALI_CLAIM_TTL)


def test_a_round_does_not_rescue_if_its_node_learns_of_an_outage_meanwhile(expired, monkeypatch):
    node = joined()
    node.steady_until -= 2 * MINUTE
    fall_silent(node)
    monkeypatch.setattr(rescue, "any_expired", lambda: node.renew("a") or True)
    assert not is_rescued_by(node)


def test_nodes_that_are_long_gone_are_forgotten():
    node = joined()
    add_node("old", silent_for=3600)
    add_node("recent", silent_for=60)
    node.forget_others()
    assert set(Node.objects.values_list("name", flat=True)) == {"node", "recent"}
