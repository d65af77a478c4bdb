"""``rate=`` and ``rate_key=``."""

import time
from datetime import timedelta
from types import SimpleNamespace

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import connection, transaction
from django.db.models import F
from django.db.models.functions import Now
from django.template.loader import render_to_string
from django.test.utils import CaptureQueriesContext

from locks import Lease
from operations import operation
from operations.definitions import registry
from operations.definitions.rate import parse_rate
from operations.engine.broker import get_broker
from operations.engine.broker import waker as wake_ups
from operations.engine.store import candidates
from operations.engine.store.first_due import Fronts
from operations.models import Operation, RateStart, ThrottledKey
from operations.operators.dead_letters import review
from operations.operators.diagnostics.doctor.kinds import examine_kinds
from operations.operators.diagnostics.figures import waiting
from operations.running.dispatch import dispatcher as dispatching
from operations.running.dispatch.dispatcher import Dispatcher
from operations.store.claiming import next_up, rates
from operations.store.controls import kind_controls
from operations.store.ended import reading
from operations.store.ending import deferral, settlement
from operations.store.ending.ending_types import Done, Retry
from operations.store.housekeeping.statistics import analyze_outgrown_tables
from operations.store.waiting import outbox, unknown_kinds
from operations.testing import drain
from tests.lab.accepting import operator
from tests.lab.query_plans import explained
from tests.lab.scripted.operations import local
from tests.lab.waiting import wait_until
from tests.operations.running.attempts.running import attempt, row, sql
from tests.operations.store.steps import FAILURE, RETENTION, in_thread, pull
from tests.operations.store.strict_kind import claim, kill, letter_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "broker")]

KIND = "t.rated"


@pytest.fixture(autouse=True)
def _samples_begin_with_the_first_key(monkeypatch):
    monkeypatch.setattr(rates, "_next_sample", {})


def declare(**options):
    def handler(account: str = "a") -> None: ...

    registry._kinds.pop(KIND, None)
    return operation(KIND, **options)(handler)


def many(job, accounts):
    return [handle.id for handle in job.enqueue_many({"account": each} for each in accounts)]


def work():
    """Run all that a worker can pull, after the dispatcher has looked at the keys."""
    rates.unthrottle([registry.get(KIND)])
    ids = []
    while claimed := pull(KIND):
        settlement.settle(claimed, Done(None), retention=RETENTION)
        ids.append(claimed.id)
    return ids


def run(ids):
    for id in ids:
        settlement.settle(claim(id, KIND), Done(None), retention=RETENTION)
    return ids


def an_hour_passes():
    RateStart.objects.update(until=F("until") - timedelta(hours=1))
    ThrottledKey.objects.update(due_at=F("due_at") - timedelta(hours=1))


@pytest.mark.parametrize(
    ("text", "numbers"), [("25/s", (25, 1)), ("10/m", (10, 60)), ("0.5/h", (1, 7200))]
)
def test_a_rate_is_so_many_starts_in_a_period(text, numbers):
    assert parse_rate(text) == numbers


@pytest.mark.parametrize(
    ("options", "named"),
    [
        *(({"rate": wrong}, "rate") for wrong in ("5", "0/s", "5/w", "-1/s", "9999999/s", 5)),
        ({"rate_key": "{account}"}, "rate_key needs rate"),
        ({"rate": "1/s", "rate_key": "{other}"}, "rate_key names 'other'"),
        ({"expires": -60}, "expires"),
        ({"expires": timedelta(0)}, "expires"),
        ({"debounce": timedelta(1)}, "debounce needs unique"),
        ({"unique": "u", "debounce": "5", "max_delay": timedelta(1)}, "debounce is not"),
        ({"unique": "u", "max_delay": timedelta(1)}, "max_delay"),
        ({"unique": "u", "debounce": timedelta(2), "max_delay": timedelta(1)}, "max_delay"),
    ],
)
def test_a_wrong_option_is_named(options, named):
    with pytest.raises(ImproperlyConfigured, match=f": {named}"):
        declare(**options)


@pytest.fixture
def isolation(request):
    """The default of the sessions that claim."""

    def claim_in_session(id):
        with connection.cursor() as cursor:
            cursor.execute(f"SET default_transaction_isolation = '{request.param}'")
        return claim(id, KIND)

    return claim_in_session


@pytest.mark.parametrize(
    ("guarded", "isolation"),
    [(True, "read committed"), (True, "repeatable read"), (False, "read committed")],
    indirect=["isolation"],
)
def test_a_claim_sees_one_that_was_under_way(guarded, isolation, monkeypatch):
    if not guarded:
        unlocked = next_up.CLAIM.replace("rate.period, true)", "rate.period, false)")
        monkeypatch.setattr(next_up, "CLAIM", unlocked)
    first, second = many(declare(rate="1/h"), "ab")
    with transaction.atomic():
        assert claim(first, KIND)
        thread, answers = in_thread(lambda: isolation(second))
        wait_until(lambda: answers or sql("SELECT count(*) FROM pg_locks WHERE NOT granted"))
    thread.join()
    assert (answers == [None]) == guarded
    an_hour_passes()
    thread, later = in_thread(lambda: isolation(second))
    thread.join()
    assert (later != [None]) == guarded


@pytest.mark.parametrize("rate_key", ["", "{account}"])
def test_with_room_the_claim_is_one_statement(rate_key):
    job = declare(rate="2/h", rate_key=rate_key)
    with CaptureQueriesContext(connection) as statements:
        assert claim(job.enqueue().id, KIND)
    assert len(statements) == 2


@pytest.mark.new_database
def test_a_claim_costs_the_same_however_many_starts_count():
    job = declare(rate="100000/h")

    def pages_after(starts):
        sql(
            "INSERT INTO operations_ratestart (kind, key, until) "
            f"SELECT '{KIND}', '', now() + interval '59 minutes' FROM generate_series(1, {starts})"
        )
        id = job.enqueue().id
        with explained() as statements:
            assert claim(id, KIND)
        return statements[0].pages

    pages_after(1)
    assert pages_after(100) + 20 > pages_after(10_000)
    assert sql(f"SELECT started FROM operations_starts('{KIND}', '', 3600, false)") == 10_104


def test_a_high_priority_with_room_is_next_on_its_resource():
    low = [local.enqueue(on="r").id for _ in range(5)]
    running = pull()
    job = declare(rate="1/h", resource="r").using(priority=5)
    urgent, held = job.enqueue().id, job.enqueue().id
    assert (pull(KIND), pull()) == (None, None)
    settlement.settle(running, Done(None), retention=RETENTION)
    assert pull() is None
    assert work() == [urgent]
    running = pull()
    assert running.id == low[1], "without room it keeps no place"
    an_hour_passes()
    settlement.settle(running, Done(None), retention=RETENTION)
    assert pull() is None
    assert work() == [held]


@pytest.mark.parametrize("is_throttled_first", [False, True])
def test_operations_that_wait_for_their_resource_leave_the_rate_to_others(is_throttled_first):
    job = declare(rate="5/h", rate_key="one", resource="{account}")
    if is_throttled_first:
        run(many(job, "vwxyz"))
    many(job, "r" * 100)
    free = many(job, "abcdefghij")
    assert claim(local.using(priority=1).enqueue(on="r").id, "scripted.local")
    if is_throttled_first:
        rates.throttle(registry.get(KIND), Operation.objects.values_list("id", flat=True))
        an_hour_passes()
    assert work() == free[:5]
    an_hour_passes()
    assert work() == free[5:]


@pytest.mark.parametrize("is_refunded", [True, False])
def test_only_the_start_of_a_handler_counts(locks, monkeypatch, is_refunded):
    if not is_refunded:
        monkeypatch.setattr(rates, "refund", lambda _: None)
    handle = declare(rate="3/h", resource="r").enqueue()
    with Lease("r", ttl=600):
        for _ in range(4):
            assert attempt(handle).state == "pending"
            outbox.run_now([handle.id])
    assert (attempt(handle).state == "done") == is_refunded


def test_a_refund_leaves_the_count_of_earlier_and_later_starts_right():
    ids = many(declare(rate="3/h"), "abcde")
    _, refunded, _ = (claim(id, KIND) for id in ids[:3])
    rates.refund(refunded)
    assert [bool(claim(id, KIND)) for id in ids[3:]] == [True, False]


@pytest.mark.parametrize("rate_key", ["", "{account}"])
def test_a_caller_takes_no_room_from_the_backlog(rate_key):
    job = declare(rate="2/h", rate_key=rate_key)
    ids = many(job, "aaaa")
    work()
    an_hour_passes()
    job.enqueue()
    assert work() == ids[2:]


@pytest.mark.parametrize("rate_key", ["", "{account}"])
def test_the_message_of_a_new_call_starts_the_backlog(rate_key, monkeypatch):
    """It reaches a worker that has just found no room, and comes before the dispatcher."""
    monkeypatch.setattr(candidates, "FRESH", 600)
    monkeypatch.setattr(candidates, "LONGEST", 600)
    job = declare(rate="2/h", rate_key=rate_key)
    ids, known = many(job, "aaaa"), candidates.Candidates(job.kind)
    assert [pull(KIND, known).id for _ in range(2)] == ids[:2]
    assert pull(KIND, known) is None
    an_hour_passes()
    known.add(reading.named(job.enqueue().id, KIND))
    assert [pull(KIND, known).id for _ in range(2)] == ids[2:]


def test_no_second_has_more_starts_than_the_rate():
    for id in many(declare(rate="5/s"), "a" * 8):
        wait_until(lambda id=id: claim(id, KIND))
    starts = sorted(Operation.objects.values_list("started_at", flat=True))
    assert min(b - a for a, b in zip(starts, starts[5:], strict=False)) >= timedelta(seconds=1)


def test_a_retry_counts_and_a_refused_message_uses_no_attempt():
    handle = declare(rate="1/h", resource="r").enqueue()
    settlement.settle(claim(handle.id, KIND), Retry(FAILURE, 0), retention=RETENTION)
    assert claim(handle.id, KIND) is None
    assert deferral.set_aside(handle.id, KIND) == []
    assert (row(handle).attempts, row(handle).deferred_since) == (1, None)
    assert waiting.reasons(row(handle))[0].text == "its kind has the rate 1/h"
    an_hour_passes()
    assert work() == [handle.id]


def test_the_backlog_of_a_kind_starts_by_priority():
    job = declare(rate="2/h")
    ids = many(job, "abcd")
    assert work() == ids[:2]
    urgent = job.using(priority=1).enqueue()
    assert work() == []
    an_hour_passes()
    assert work() == [urgent.id, ids[2]]


def test_an_operator_can_lower_the_rate():
    ids = many(declare(rate="100/s"), "ab")
    kind_controls.change(KIND, operator(), "a test", rate=0.001)
    assert [bool(claim(id, KIND)) for id in ids] == [True, False]
    (reason,) = waiting.reasons(Operation.objects.get(pk=ids[1]))
    assert reason.text == "its kind is limited to 0.001 attempts a second"
    kind_controls.change(KIND, operator(), "a test", rate=1)
    assert claim(ids[1], KIND), "a start under the slow rate does not hold up the fast one"


def test_an_operator_cannot_raise_the_rate():
    ids = many(declare(rate="1/h", rate_key="{account}"), "aab")
    kind_controls.change(KIND, operator(), "a test", rate=100)
    assert [bool(claim(id, KIND)) for id in ids] == [True, False, True]


def test_the_rate_holds_after_an_idle_time_and_a_wipe(broker):
    job = declare(rate="2/h")
    run(many(job, "a"))
    for _ in range(3):
        an_hour_passes()
    ids = many(job, "aaaa")
    work()
    with broker.client() as client:
        client.flushall()
    assert work() == []
    assert [claim(id, KIND) for id in ids[2:]] == [None, None]


@pytest.mark.parametrize("rate_key", ["", "{account}"])
def test_nothing_dies_of_waiting_for_a_rate(rate_key, settings):
    settings.SEKALI_DEFER_LIMIT = 0.001
    _, second = many(declare(rate="1/h", rate_key=rate_key), "aa")
    work()
    Operation.objects.filter(pk=second).update(deferred_since=Now() - timedelta(days=9))
    assert claim(second, KIND) is None
    deferral.set_aside(second, KIND)
    Dispatcher(get_broker()).run(lambda _: True)
    unknown_kinds.give_up("", second)
    an_hour_passes()
    assert work() == [second]


def test_an_edited_payload_counts_against_its_new_key():
    handle = declare(rate="1/h", rate_key="{account}").enqueue("a")
    kill(handle.id, KIND)
    assert review.replay(letter_of(handle.id), by=operator(), payload={"account": "b"})
    assert work() == [handle.id]
    assert sorted(RateStart.objects.values_list("key", flat=True)) == ["a", "b"]


def test_kinds_do_not_share_a_key():
    first = declare(rate="1/h", rate_key="shared").enqueue()
    second = operation("t.other", rate="1/h", rate_key="shared")(lambda: None).enqueue()
    assert claim(first.id, KIND)
    assert claim(second.id, "t.other")


def test_earlier_names_share_the_rate():
    ids = many(declare(rate="1/h", aliases=["t.old"]), "ab")
    Operation.objects.filter(pk=ids[1]).update(kind="t.old")
    assert claim(ids[0], KIND)
    assert claim(ids[1], "t.old") is None


def test_a_throttled_key_sleeps_and_lets_others_pass():
    job = declare(rate="2/h", rate_key="{account}")
    *busy, other = many(job, "aaaaab")
    assert work() == [*busy[:2], other]
    assert Fronts().due([KIND]) == {}
    assert claim(busy[2], KIND) is None
    (reason,) = waiting.reasons(Operation.objects.get(pk=busy[2]))
    assert reason.text == "its key 'a' has used up the rate 2/h"
    for expected in (busy[2:4], busy[4:]):
        assert work() == []
        an_hour_passes()
        assert work() == expected
    an_hour_passes()
    rates.tidy()
    an_hour_passes()
    rates.tidy()
    assert not ThrottledKey.objects.exists()
    assert not RateStart.objects.exists()


def test_the_room_of_a_cancelled_operation_goes_to_the_next():
    job = declare(rate="1/h", rate_key="{account}")
    _, first, second = job.enqueue(), job.enqueue(), job.enqueue()
    work()
    an_hour_passes()
    rates.unthrottle([registry.get(KIND)])
    assert first.cancel()
    ThrottledKey.objects.update(due_at=F("due_at") - timedelta(seconds=rates.RECHECK))
    assert work() == [second.id]


def test_nothing_overtakes_a_throttled_operation_of_a_fifo_kind():
    ids = many(declare(rate="1/h", rate_key="{account}", resource="r", order="fifo"), "aab")
    assert work() == ids[:1]
    assert work() == work() == []
    assert claim(ids[2], KIND) is None
    an_hour_passes()
    assert work() == ids[1:]


@pytest.mark.parametrize("options", [{}, {"rate": "9/s", "rate_key": "{account}"}])
def test_a_deploy_that_removes_or_raises_the_rate_releases_the_keys(options):
    ids = many(declare(rate="1/h", rate_key="{account}"), "aaa")
    work()
    declare(**options)
    rates.tidy()
    assert work() == ids[1:]


@pytest.mark.parametrize("rate", ["3/h", "3/day"])
def test_a_deploy_that_allows_more_starts_releases_as_many_calls_as_fit(rate):
    ids = many(declare(rate="1/h", rate_key="{account}"), "aaaaa")
    work()
    declare(rate=rate, rate_key="{account}")
    rates.tidy()
    assert work() == ids[1:3]


def test_a_higher_rate_releases_all_keys_at_once(monkeypatch):
    ids = many(declare(rate="1/h", rate_key="{account}"), 2 * ["", *"abcdefghijklmnopqrstuvwx"])
    work()
    rates.tidy()
    assert not ThrottledKey.objects.filter(due_at__lte=Now()).exists()
    declare(rate="2/h", rate_key="{account}")
    monkeypatch.setattr(rates, "BATCH", 7)
    rates.tidy()
    assert work() == ids[25:]


def test_a_key_that_an_old_worker_throttles_is_found_among_keys_without_room():
    many(declare(rate="2/h", rate_key="{account}"), 3 * "abcdefghijklmno")
    work()
    rates.tidy()
    _, waits = many(declare(rate="1/h", rate_key="{account}"), "zz")
    work()
    declare(rate="2/h", rate_key="{account}")
    rates.tidy()
    rates.tidy()
    assert work() == [waits]


#: Copies of the throttled operation, each with a key of its own that has used up its rate.
MORE_KEYS = """
WITH keys AS (SELECT 'k' || n AS key FROM generate_series(1, %s) AS n), starts AS (
    INSERT INTO operations_ratestart (kind, key, until)
    SELECT kind, keys.key, until FROM operations_ratestart, keys
), watched AS (
    INSERT INTO operations_throttledkey (kind, key, due_at)
    SELECT kind, keys.key, due_at FROM operations_throttledkey, keys
)
INSERT INTO operations_operation (id, rate_key, {0})
SELECT gen_random_uuid(), key, {0} FROM operations_operation, keys WHERE throttled
"""


@pytest.mark.in_ci("3000")
@pytest.mark.parametrize("keys", [3_000, 100_000])
def test_throttled_keys_cost_other_work_nearly_nothing(keys):
    job, dispatcher = declare(rate="1/h", rate_key="{account}"), Dispatcher(get_broker())
    many(job, "aa")
    work()

    def pages(account):
        """Of a round, and of two operations with new keys: from a caller and from the round."""
        with explained(about="operations_") as statements:
            ids = [job.enqueue(account).id, *many(job, [account * 2])]
            dispatcher.round()
            rates.tidy()
            run(ids)
        return sorted(((each.pages, each.sql) for each in statements), reverse=True)

    own = ("id", "seq", "rate_key")
    columns = ", ".join(each.column for each in Operation._meta.fields if each.name not in own)
    with connection.cursor() as cursor:
        cursor.execute("ANALYZE operations_ratestart, operations_throttledkey")  # while small
        dispatcher.round()
        few = pages("b")
        RateStart.objects.exclude(key="a").delete()
        cursor.execute(MORE_KEYS.format(columns), [keys])
        cursor.execute("ANALYZE operations_operation")
    analyze_outgrown_tables()
    assert ThrottledKey.objects.count() == keys + 1
    found = pages("c")
    assert sum(count for count, _ in found) < 2 * sum(count for count, _ in few), found[0]


@pytest.mark.in_ci("10-*")
@pytest.mark.parametrize("rate_key", ["", "{account}"])
@pytest.mark.parametrize("rate", [10, 100])
def test_the_dispatcher_comes_back_when_room_opens(rate, rate_key, settings, monkeypatch, broker):
    """On a clock that only the dispatcher's pauses advance, with workers that claim at once."""
    settings.SEKALI_DISPATCH_INTERVAL = 25
    many(declare(rate=f"{rate}/m", rate_key=rate_key), "a" * (2 * rate + 1))
    clock, starts, pauses = SimpleNamespace(now=0.0, most_pauses=60), [], []
    for module in (dispatching, wake_ups):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: clock.now))

    def pause(seconds):
        if get_broker().count_ready(KIND):
            broker.flush()
            began = time.monotonic()
            while claimed := pull(KIND):
                settlement.settle(claimed, Done(None), retention=RETENTION)
                starts.append(clock.now)
            # Starts that a slow machine has spread out lapse one by one, with a pause for each.
            spread = (time.monotonic() - began) / wake_ups.SHORTEST_PAUSE
            clock.most_pauses = max(clock.most_pauses, 30 + spread)
        pauses.append(seconds)
        clock.now += seconds
        RateStart.objects.update(until=F("until") - timedelta(seconds=seconds))
        ThrottledKey.objects.update(due_at=F("due_at") - timedelta(seconds=seconds))
        return len(starts) > 2 * rate or len(pauses) > clock.most_pauses

    Dispatcher(get_broker()).run(pause)
    assert len(starts) == 2 * rate + 1, "it polls"
    assert max(b - a for a, b in zip(starts, starts[rate:], strict=False)) < 60 / 0.9


def test_drain_ignores_rates():
    many(declare(rate="1/h", rate_key="{account}"), "aaa")
    drain()
    assert Operation.objects.filter(state="done").count() == 3


def test_the_admin_and_the_command_say_that_calls_wait_for_their_key(capsys):
    def reports():
        call_command("sekali", "tasks", "list")
        (health,) = (each for each in examine_kinds() if each.status.kind == KIND)
        page = render_to_string("admin/operations/kind_state.html", {"kind": health})
        return page, capsys.readouterr().out

    many(declare(rate="1/h", rate_key="{account}"), "aa")
    work()
    page, lines = reports()
    assert "rate limited" in page
    assert "healthy" not in page
    assert f"{KIND}\t0 pending (not counting due calls that wait for their rate_key)" in lines
    an_hour_passes()
    work()
    assert "rate_key" not in "".join(reports())
