"""A call waits for its leases, and runs again a limited number of times if a lease undoes it."""

import random
import threading
from contextlib import suppress
from datetime import date, timedelta
from functools import partial

import pytest
from django.db.models.functions import Now

from locks import Lease, LeaseHeld, LeaseLost, leased
from locks.leases.backends.interface import Deadlock
from operations import current_claim
from operations.models import Operation
from operations.running.attempts.heartbeat import Heartbeat
from operations.store.accepting import debounced_order
from operations.store.claiming import claims
from operations.store.controls.interrupted_calls import DESPITE_LOST_LEASE, marks_of
from operations.store.ended import dead_letters
from operations.store.ending import rescue
from tests.contract import feature
from tests.contract.job_declarations import STEPS, both
from tests.contract.lease_features import COVERS, HELD, held
from tests.lab.idempotent_site import elsewhere
from tests.lab.jobs import fresh, is_waiting
from tests.lab.leases import pass_time
from tests.lab.scripted.models import Counter
from tests.lab.staff import chief, staff
from tests.lab.waiting import PATIENCE, wait_until
from tests.locks.leases.holding import take, take_away, together
from tests.operations.admin.call_pages import LIST

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("lease_backend")]

__all__ = ["chief", "pass_time", "staff"]


def hold_elsewhere():
    assert elsewhere(Lease("a", ttl=600).acquire)


def attempt_now(jobs, row):
    times = {"not_before": row.created_at, "due_at": row.created_at, "asleep": False}
    Operation.objects.filter(pk=row.pk, state="pending").update(**times)
    return jobs.attempt(row)


def finish(jobs, row):
    for _ in range(30):
        if (row := attempt_now(jobs, row)).state != "pending":
            break
    return row


@pytest.fixture
def waits(monkeypatch):
    """The ``wait`` of each acquisition."""
    seen, acquire = [], Lease.acquire
    monkeypatch.setattr(Lease, "acquire", lambda lease: seen.append(lease.wait) or acquire(lease))
    return seen


@pytest.mark.quick
@feature(HELD)
def test_a_helper_waits(jobs, monkeypatch, lease_backend):
    monkeypatch.setattr(lease_backend, "wait", lambda *_: take_away())

    @jobs.declare(atomic=True)
    def work():
        return leased("a", ttl=600)(lambda: "debited")()

    hold_elsewhere()
    assert jobs.attempt(jobs.call(work)).result == "debited"


@feature(HELD)
@pytest.mark.parametrize(
    ("options", "least", "most"),
    [
        ({"time_limit": 900}, 60, 60),
        ({"time_limit": 900, "soft_time_limit": 100}, 1, 50),
        ({"autoretry_for": (LeaseHeld,)}, 0, 0),
    ],
)
def test_how_long_a_helper_waits(jobs, waits, options, least, most):
    @jobs.declare(**both(**options))
    @leased("own", ttl=600)
    def work():
        for given in {"wait": 0}, {"if_held": "skip"}, {"if_held": "raise"}:
            leased("a", ttl=600, until_commit=False, **given)(lambda: None)()
        with suppress(LeaseHeld), Lease("block", ttl=600):
            leased("own", ttl=600)(lambda: None)()
        leased("b", ttl=600)(lambda: None)()

    assert jobs.attempt(jobs.call(work)).state == "done"
    assert waits[:-1] == [0] * 6
    assert least <= waits[-1] <= most


def debounced(jobs, ran, by="decorator"):
    def render(version: int):
        ran.append(version)

    declare = partial(jobs.declare, unique="page", debounce=600)
    return (
        declare(resource="a")(render)
        if by == "resource"
        else declare()(leased("a", ttl=600)(render))
    )


@feature(HELD)
@pytest.mark.parametrize("by", ["decorator", "resource"])
def test_a_debounced_call_waits_and_keeps_merging(jobs, by):
    job = debounced(jobs, ran := [], by)
    row = jobs.call(job, 1)
    with Lease("a", ttl=600):
        for version in 2, 3:
            assert is_waiting(attempt_now(jobs, row))
            assert jobs.call(job, version).id == row.id
    assert (finish(jobs, row).state, ran) == ("done", [3])


@pytest.mark.in_ci("*-task-*")
@feature(HELD)
@pytest.mark.parametrize(
    ("by", "keeps_order"), [("decorator", True), ("resource", True), ("decorator", False)]
)
def test_edits_during_the_tries_run_last(jobs, monkeypatch, by, keeps_order):
    job, take_turn = debounced(jobs, ran := [], by), debounced_order.take_turn
    rows = [jobs.call(job, 1)]

    def edit_meanwhile(claim):
        may_start = take_turn(claim) or not keeps_order
        if len(rows) < 3:
            rows.append(elsewhere(partial(jobs.call, job, len(rows) + 1)))
        return may_start

    monkeypatch.setattr(debounced_order, "take_turn", edit_meanwhile)
    with Lease("a", ttl=600):
        attempt_now(jobs, rows[0])
        attempt_now(jobs, rows[1])
    for row in [*reversed(rows), *rows]:
        attempt_now(jobs, row)
    assert ran == ([1, 2, 3] if keeps_order else [3, 2, 1])


@pytest.mark.in_ci("*-rescue_claims_of-*")
@feature(HELD)
@pytest.mark.parametrize("by", ["decorator", "resource"])
@pytest.mark.parametrize("end", [rescue.rescue_claims_of, rescue.end_stopped_claims_of])
def test_a_debounced_call_keeps_its_turn_after_a_lost_worker(jobs, by, end):
    job = debounced(jobs, ran := [], by)
    old = jobs.call(job, 1)
    Operation.objects.update(not_before=old.created_at, due_at=old.created_at, asleep=False)
    Operation.objects.update(attempts=1)  # the lost attempt is a retry
    assert debounced_order.take_turn(claims.claim(old.id, old.kind, claimed_by="a#1", fifo=False))
    new = jobs.call(job, 2)
    end("a")
    for row in new, old, new:
        attempt_now(jobs, row)
    assert ran == [1, 2]


@feature(HELD)
def test_a_debounced_retry_neither_takes_nor_delays_a_new_call(jobs):
    @jobs.declare(unique="page", debounce=600, **both(autoretry_for=(ZeroDivisionError,)))
    @leased("a", ttl=600)
    def render(version: int):
        return 1 / version

    first = attempt_now(jobs, jobs.call(render, 0))
    assert (attempt_now(jobs, jobs.call(render, 1)).result, fresh(first).state) == (1, "pending")


@feature(HELD)
@pytest.mark.parametrize("held_key", ["month:7:2027-01-31", "month:8:2027-01-31"])
def test_a_call_from_before_its_resource_was_added_takes_the_lease(jobs, held_key):
    @jobs.declare(resource="month:{account}:{day}")
    def close(day: date, account: int = 7):
        return held()

    row = jobs.call(close, date(2027, 1, 31))
    own, payload = row.resource, row.payload
    if jobs.is_task:
        del payload["day"], payload["account"]  # the copies for the template
    Operation.objects.update(resource="", payload=payload)
    with Lease(held_key, ttl=600):
        row = attempt_now(jobs, row)
        assert is_waiting(row) == (held_key == own)
    assert own == "month:7:2027-01-31"
    assert own in finish(jobs, row).result


def publishing(jobs, written, by="decorator", *, has_steps=False, **more):
    """Declare a debounced job whose first attempt fails, and whose version 0 is broken."""
    errors = [ArithmeticError()]

    def publish(version: int):
        if has_steps:
            current_claim().step("render", int)
        if errors or not version:
            raise errors.pop() if errors else ZeroDivisionError
        written.append(version)
        return version

    options = both(autoretry_for=(ArithmeticError,))
    if has_steps:
        options = STEPS | options | {"for_task": options["for_task"] | STEPS["for_task"]}
    declare = partial(jobs.declare, unique="page", debounce=600, **options, **more)
    if by == "resource":
        return declare(resource="a")(publish)
    return declare()(leased("a", ttl=600)(publish))


@feature(HELD)
@pytest.mark.parametrize("by", ["decorator", "resource"])
@pytest.mark.parametrize("old", [0, 1], ids=["broken", "outage"])
def test_a_debounced_retry_gets_the_newest_arguments(jobs, by, old):
    job = publishing(jobs, written := [], by)
    first = attempt_now(jobs, jobs.call(job, old))
    later = Now() + timedelta(hours=1)  # a retry that is due would get the resource first
    Operation.objects.update(not_before=later, due_at=later)
    for version in 2, 3:
        assert attempt_now(jobs, jobs.call(job, version)).result == version
    first = attempt_now(jobs, first)
    assert (first.result, first.attempts, written) == (3, 2, [2, 3, 3])


@feature(HELD)
def test_control_without_its_guard_a_debounced_retry_overwrites(jobs, monkeypatch):
    monkeypatch.setattr(debounced_order, "_supersede", lambda *_: True)
    job = publishing(jobs, written := [])
    first = attempt_now(jobs, jobs.call(job, 1))
    attempt_now(jobs, jobs.call(job, 2))
    attempt_now(jobs, first)
    assert written == [2, 1]


@feature(HELD)
@pytest.mark.parametrize(("newer", "state"), [(1, "done"), (2, "cancelled")])
def test_a_debounced_retry_with_outdated_steps_is_cancelled(jobs, newer, state):
    job = publishing(jobs, written := [], has_steps=True)
    first = attempt_now(jobs, jobs.call(job, 1))
    assert attempt_now(jobs, jobs.call(job, newer)).result == newer
    assert (attempt_now(jobs, first).state, set(written)) == (state, {newer})


@feature(HELD)
@pytest.mark.parametrize("jobs", ["operation"], indirect=True)
@pytest.mark.parametrize("by", ["decorator", "resource"])
def test_a_debounced_retry_with_steps_and_a_compensation_goes_first(jobs, by):
    undone = []
    job = publishing(
        jobs, written := [], by, has_steps=True, compensate=lambda *_: undone.append(written[:])
    )
    first = attempt_now(jobs, jobs.call(job, 1))
    newer = attempt_now(jobs, jobs.call(job, 2))
    assert (newer.state, fresh(first).cancel_requested, written) == ("pending", False, [])
    states = [finish(jobs, row).state for row in (first, newer)]
    assert (states, written, undone) == (["done", "done"], [1, 2], [])


@pytest.mark.in_ci("*-own")
@feature(COVERS)
@pytest.mark.parametrize("options", [{}, {"resource": "a"}], ids=["own", "shared"])
@pytest.mark.parametrize("loss", ["vanished", "new holder"])
def test_a_finished_function_survives_if_its_lease_only_vanished(jobs, chief, options, loss):
    @jobs.declare(atomic=False, **options, **both(max_retries=0))
    @leased("a", ttl=600)
    def mail():
        take_away()
        if loss == "new holder":
            hold_elsewhere()

    row = jobs.attempt(jobs.call(mail))
    found = str(row.pk) in chief.get(LIST, {"q": DESPITE_LOST_LEASE}).text
    seen = row.state, marks_of([row]).get(row.pk), found, held()
    survived = "done", DESPITE_LOST_LEASE, True, []
    assert seen == (survived if loss == "vanished" else ("dead", None, False, ["a"]))


@feature(COVERS)
@pytest.mark.parametrize("why", ["fenced", "retried"])
def test_other_losses_stay_errors(jobs, why):
    def plain():
        take_away()

    def fenced(*, lease):
        take_away()

    declare = jobs.declare(atomic=False, **both(autoretry_for=(LeaseLost,) * (why == "retried")))
    job = declare(leased("a", ttl=600)(fenced if why == "fenced" else plain))
    assert jobs.attempt(jobs.call(job)).history.get().error_type == "LeaseLost"


@pytest.fixture(params=[("LeaseLost", 3), ("LeaseHeld", 10)], ids=["lost", "deadlock"])
def undoing(request, jobs, monkeypatch, lease_backend):
    """A function that undoes its attempt, the error at the limit, and that limit."""

    def give_way(*_):
        raise Deadlock

    def lose():
        take("a")
        take_away()

    if request.param[0] == "LeaseLost":
        return lose, *request.param
    hold_elsewhere()
    monkeypatch.setattr(lease_backend, "wait", give_way)
    return partial(take, "a"), *request.param


@feature(COVERS)
def test_repeats_are_bounded_apart_from_lost_workers_until_a_replay(jobs, undoing):
    (undo, error, limit), runs = undoing, []

    @jobs.declare(atomic=True, **both(max_retries=0))
    def work():
        runs.append(Counter.objects.create(name="a"))
        undo()

    row = finish(jobs, jobs.call(work))
    letter = row.letters.get()
    assert (len(runs), letter.error_type, row.losses, Counter.objects.count()) == (
        limit,
        error,
        0,
        0,
    )
    dead_letters.replay(letter.pk, by=None)
    assert (finish(jobs, row).state, len(runs)) == ("dead", 2 * limit)


@feature(COVERS)
def test_each_step_has_its_own_repeats(jobs, undoing):
    (undo, _, limit), runs = undoing, []

    def write(name):
        runs.append(name)
        if runs.count(name) < limit:
            undo()

    @jobs.declare(**STEPS, for_operation={"max_retries": 0})
    def work():
        for name in "xy":
            current_claim().step(name, write, name)

    assert (finish(jobs, jobs.call(work)).state, len(runs)) == ("done", 2 * limit)


@feature(COVERS)
@pytest.mark.parametrize("jobs", ["task"], indirect=True)
def test_rerun_lost_false_forbids_a_repeat(jobs, undoing):
    undo, error, _ = undoing

    @jobs.declare(atomic=True, rerun_lost=False)
    def work():
        undo()

    assert jobs.attempt(jobs.call(work)).letters.get().error_type == error


@feature(COVERS)
def test_an_atomic_call_that_notices_its_loss_runs_again(jobs, pass_time):
    pauses = [0, 700]

    @jobs.declare(atomic=True, **both(max_retries=0))
    @leased("a", ttl=600)
    def work():
        Counter.objects.create(name=str(len(pauses)))
        pass_time(pauses.pop())

    assert (finish(jobs, jobs.call(work)).state, Counter.objects.get().name) == ("done", "1")


@feature(COVERS)
def test_repeats_after_other_code_took_the_resource_are_bounded(jobs, monkeypatch, settings):
    settings.SEKALI_LEASE_TTL = 600
    runs, claims, enter = [], [], Heartbeat.__enter__
    monkeypatch.setattr(Heartbeat, "__enter__", lambda it: claims.append(it.claim) or enter(it))

    @jobs.declare(resource="a", **STEPS, for_operation={"max_retries": 0})
    def work():
        runs.append("mailed")
        take_away()
        hold_elsewhere()
        with suppress(LeaseLost):
            claims[-1].lease.renew()
        assert claims[-1].lost.wait(PATIENCE)
        take_away()
        current_claim().step("write", list)

    letter = finish(jobs, jobs.call(work)).letters.get()
    assert (len(runs), letter.error_type) == (3, "LeaseLost")


@leased("account:{name}", ttl=600, wait=PATIENCE)
def book(name, amount):
    rows = Counter.objects.filter(name=name)
    rows.update(value=rows.get().value + amount)


@feature(COVERS)
@pytest.mark.parametrize("count", [4, pytest.param(200, marks=pytest.mark.release)])
def test_transfers_in_any_order_all_finish(jobs, count):
    Counter.objects.bulk_create(Counter(name=name, value=1000) for name in "abcd")
    chance, barrier, begun = random.Random(15), threading.Barrier(4, timeout=PATIENCE), set()
    pairs = ["ab", "ba", "cd", "dc", *(chance.sample("abcd", 2) for _ in range(count - 4))]

    @jobs.declare(atomic=True, **both(max_retries=0))
    def transfer(source: str, target: str):
        book(source, -1)
        if source not in begun:
            begun.add(source)
            barrier.wait()
        book(target, 1)

    def work(own):
        for row in own:
            wait_until(lambda row=row: jobs.attempt(row).state != "pending")

    rows = [jobs.call(transfer, *pair) for pair in pairs]
    together([partial(work, rows[start::4]) for start in range(4)])
    assert set(Operation.objects.values_list("state", flat=True)) == {"done"}
    assert Operation.objects.filter(deferrals__gt=0).count() >= 2
    for name, value in Counter.objects.values_list("name", "value"):
        assert value == 1000 + sum((to == name) - (of == name) for of, to in pairs)
