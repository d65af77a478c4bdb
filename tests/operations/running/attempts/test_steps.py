"""Steps, waits, children and cancellation, inside the test's transaction."""

from contextlib import suppress
from datetime import date, timedelta
from decimal import Decimal

import pytest
from uuid_utils.compat import uuid7

from operations import BadPayload, DependencyError, Refused, operation
from operations.models import DeadLetter, Operation, Step
from operations.running.attempts import claim as claim_module
from operations.store.ended import dead_letters
from operations.store.ending.cancellation import request_cancel
from operations.store.running import steps
from operations.testing import drain
from tests.lab.accepting import owner
from tests.operations.running.attempts.running import failures, row, write, written
from tests.operations.running.attempts.step_handlers import replay, start, undo

pytestmark = [pytest.mark.slow, pytest.mark.django_db, pytest.mark.usefixtures("own_kinds")]


def discard():
    letter = DeadLetter.objects.get(state="open").pk
    kept = timedelta(days=1)
    dead_letters.discard(
        letter, compensation=None, compensation_id=uuid7(), retention=kept, by=None, reason="test"
    )


@pytest.fixture
def child():
    @operation("t.child", atomic=False)
    def child(claim, n: int, how: str = "") -> Decimal:
        if how == "refuse":
            raise Refused("no")
        if how == "die" and not DeadLetter.objects.exists():
            raise BadPayload
        if how == "wait":
            claim.wait_for("never")
        return Decimal(claim.step("write", write, claim, str(n)))

    return child


@pytest.mark.quick
@pytest.mark.parametrize("crash", [False, True])
def test_a_whole_workflow_takes_effect_once(child, crash):
    keys = []

    @operation("t.fulfil", atomic=False)
    def fulfil(claim):
        claim.step("reserve", write, claim, label="reserved")
        claim.call("label", keys.append)
        claim.sleep("cool-off", timedelta(hours=1))
        approval = claim.wait_for("approval", timeout=timedelta(days=2), detail={"ask": "ops"})
        parcels = claim.map("pack", child, ({"n": n} for n in range(3)))
        claim.progress(3, 4, "packed")
        claim.check_cancelled()
        return [approval, [parcel.result * 2 for parcel in parcels]]

    handle = fulfil.using(owner=owner(), scope="a", priority=3).enqueue()
    drain(crash=crash)
    asleep = row(handle)
    assert (asleep.state, asleep.attempts, asleep.sent_at) == ("pending", 0, None), failures()
    assert (asleep.waiting["type"], asleep.waiting["name"]) == ("sleep", "cool-off")
    drain(skip_waits=True, crash=crash)
    assert row(handle).waiting["detail"] == {"ask": "ops"}
    assert handle.signal("approval", {"by": "ops"})
    drain(crash=crash)
    ended = row(handle)
    assert (ended.result, ended.attempts) == ([{"by": "ops"}, ["0", "2", "4"]], 1)
    assert (ended.waiting, ended.progress) == (None, {"done": 3, "total": 4, "message": "packed"})
    assert written() == ["reserved", "0", "1", "2"]
    assert keys == keys[:1] * (2 if crash else 1)
    assert set(Operation.objects.values_list("owner", "scope", "priority")) == {(owner(), "a", 3)}


@pytest.mark.quick
def test_each_operation_and_step_has_its_own_key():
    handles = [start(lambda claim: [claim.call(n, str) for n in ("a", "é")]) for _ in range(2)]
    drain()
    keys = {key for handle in handles for key in row(handle).result}
    assert len(keys) == 4
    assert all(key.isascii() and len(key) <= 64 for key in keys)


def test_a_result_is_the_same_on_the_first_run_and_later():
    value = {"zz": date(2030, 1, 2), "a": (Decimal("1.50"), "\0", 1.0), "owner": None}
    seen = []

    def body(claim):
        seen.append(repr(claim.step("a", lambda: value)))
        claim.sleep("b", 60)

    start(body)
    drain(skip_waits=True)
    assert seen == [repr(value)] * 2


def test_a_deploy_may_add_and_reorder_steps():
    names = ["a", "b"]

    def body(claim):
        results = [claim.step(name, write, claim, name) for name in names]
        claim.sleep("deploy", 60)
        return results

    handle = start(body)
    drain()
    names = ["new", "b", "a"]
    drain(skip_waits=True)
    assert (row(handle).result, written()) == (names, ["a", "b", "new"])


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (lambda claim: [claim.step("a", int), claim.step("a", int)], "used twice"),
        (lambda claim: [claim.step("a", int), claim.sleep("a", 1)], "used twice"),
        (lambda claim: claim.step("", int), "1 to 200 printable"),
        (lambda claim: claim.step("a", claim.sleep, "b", 1), "inside a transaction"),
        (lambda claim: claim.step("a", lambda: write(claim) * 300_000), "the limit is"),
        (lambda claim: claim.step("a", lambda: print), "cannot be stored"),
        (lambda claim: [claim.step(name, int) for name in "abcd"], "can have 3 steps"),
        (lambda claim: claim.map("a", print, []), "needs an @operation"),
        (lambda claim: claim.progress("half"), "finite numbers"),
    ],
)
def test_misuse_ends_in_a_dead_letter_that_explains_it(body, message, monkeypatch):
    monkeypatch.setattr(steps, "MAX_STEPS", 3)
    start(body)
    drain(skip_waits=True, raise_errors=False)
    assert message in DeadLetter.objects.get().message
    assert written() == []


def test_an_atomic_handler_is_told_how_to_use_steps():
    start(lambda claim: claim.step("a", int), atomic=True)
    drain(raise_errors=False)
    assert "atomic=False" in failures()[0][1]


@pytest.mark.parametrize("caught", [Exception, BaseException])
def test_a_handler_cannot_swallow_a_suspension(caught):
    def body(claim):
        with suppress(caught):
            claim.sleep("a", 60)
        with suppress(caught):
            claim.step("b", write, claim)

    handle = start(body)
    drain()
    assert (row(handle).waiting["name"], written()) == ("a", [])


@pytest.mark.quick
def test_a_sleeper_that_is_woken_early_keeps_its_deadline():
    handle = start(lambda claim: claim.sleep("a", 600))
    drain()
    before = row(handle)
    steps.wake([handle.id])
    drain()
    assert row(handle).epoch > before.epoch
    assert row(handle).not_before == before.not_before
    assert steps.skip_waits([handle.id]) == [handle.id]
    drain()
    assert row(handle).state == "done"


def test_waiting_frees_the_resource_and_the_place_in_the_order():
    options = {"resource": "r", "order": "fifo"}
    first, second = start(lambda claim: claim.wait_for("a"), **options), start(write, **options)
    drain()
    assert (row(first).state, row(second).state) == ("pending", "done")


@pytest.mark.quick
def test_the_first_signal_wins_and_may_come_early():
    handle = start(lambda claim: [claim.wait_for("a"), claim.wait_for("b", 0)])
    sent = [handle.signal("a", 1), handle.signal("a", 2), handle.signal("b", None)]
    assert sent == [True, False, True]
    drain()
    assert row(handle).result == [1, None]
    assert not handle.signal("c", 1)


@pytest.mark.quick
def test_a_time_out_is_stored():
    def body(claim):
        try:
            return claim.wait_for("a", 600)
        except TimeoutError:
            claim.sleep("b", 600)
            return "timed out"

    handle = start(body)
    drain(time_out=True)
    assert not handle.signal("a", "late")
    drain(skip_waits=True)
    assert row(handle).result == "timed out"


def test_an_uncaught_time_out_is_no_outage():
    handle = start(lambda claim: claim.wait_for("a", 600))
    drain(time_out=True, skip_waits=True, raise_errors=False)
    assert row(handle).letters.get().category == "bug"


def test_polling_stands_in_for_a_lost_signal():
    answers = [None, None, "paid"]
    handle = start(lambda claim: claim.wait_for("a", 6000, poll=lambda: answers.pop(0)))
    drain()
    assert row(handle).not_before < Step.objects.get().until
    drain(skip_waits=True, time_out=True)
    assert (row(handle).result, Step.objects.count()) == ("paid", 1)


def test_occasional_failures_of_a_poll_do_not_add_up():
    divisors = [0, 2] * 4 + [1]
    handle = start(
        lambda claim: claim.wait_for("a", poll=lambda: 1 // divisors.pop(0) or None), max_retries=1
    )
    for _ in range(5):
        drain(skip_waits=True)
    assert row(handle).result == 1


@pytest.mark.parametrize("error", [DependencyError, RuntimeError])
def test_progress_renews_the_retries_and_a_replay_resumes_at_the_failed_step(error):
    to_fail = [*"abcde", *"zzz"]

    def flaky(claim, name):
        write(claim, name)
        if name in to_fail:
            to_fail.remove(name)
            raise error("down")

    handle = start(lambda claim: [claim.step(n, flaky, claim, n) for n in "abcdez"], max_retries=1)
    drain(skip_waits=True, raise_errors=False)
    assert (row(handle).state, row(handle).attempts, written()) == ("dead", 7, [*"abcde"])
    replay()
    drain(skip_waits=True)
    assert (row(handle).state, written()) == ("done", [*"abcdez"])


@pytest.mark.parametrize(("compensate", "state"), [(None, "failed"), (undo, "dead")])
def test_a_refusal_cannot_hide_effects_that_need_compensation(compensate, state):
    def decline(_key):
        raise Refused("declined")

    early = start(lambda claim: claim.call("a", decline), compensate=compensate)
    late = start(lambda claim: decline(claim.step("a", int)), compensate=compensate)
    explicit = start(
        lambda claim: [claim.step("a", int), claim.step("b", claim.refuse, "declined")],
        compensate=compensate,
    )
    drain(skip_waits=True, raise_errors=False)
    assert [row(handle).state for handle in (early, late, explicit)] == ["failed", state, "failed"]


def test_a_map_without_children_does_not_wait(child):
    handle = start(lambda claim: claim.map("a", child, []))
    drain(max_rounds=2)
    assert row(handle).result == []


@pytest.mark.quick
@pytest.mark.parametrize("arguments", [[{"n": 1}, {"n": "x"}], [{"n": 1}] * 3])
def test_a_map_creates_all_children_or_none(child, arguments, monkeypatch):
    monkeypatch.setattr(claim_module, "MAX_CHILDREN", 2)
    start(lambda claim: claim.map("a", child, arguments))
    drain(skip_waits=True, raise_errors=False)
    assert (Operation.objects.get().state, Step.objects.count()) == ("dead", 0)


@pytest.mark.parametrize(("decide", "state"), [(replay, "done"), (discard, "cancelled")])
def test_a_dead_child_keeps_the_parent_waiting_visibly(child, decide, state):
    runs = []

    def body(claim):
        runs.append(claim.epoch)
        arguments = [{"n": 1, "how": how} for how in ("", "refuse", "die")]
        return [handle.state for handle in claim.map("a", child, arguments)]

    handle = start(body)
    drain(skip_waits=True, time_out=True, raise_errors=False)
    shown = {"type": "children", "name": "a", "until": None, "total": 3, "dead": 1}
    assert row(handle).waiting == shown
    decide()
    drain()
    assert (row(handle).result, len(runs)) == (["done", "failed", state], 2)


@pytest.mark.parametrize("crash", [False, True])
def test_cancelling_reaches_all_descendants_and_then_compensates(child, crash):
    @operation("t.middle", atomic=False, compensate=undo)
    def middle(claim):
        claim.map("a", child, [{"n": 1, "how": how} for how in ("", "wait", "die")])

    def last(claim, payload):
        write_state = Operation.objects.get(pk=payload["operation"]).waiting["type"]
        claim.step("a", write, claim, write_state)

    handle = start(lambda claim: claim.map("a", middle, [{}]), compensate=last)
    drain(raise_errors=False)
    assert handle.cancel()
    drain(crash=crash)
    assert (row(handle).state, written()) == ("cancelled", ["1", "undone", "compensation"])
    replay()
    drain()
    leaves = Operation.objects.filter(kind="t.child").order_by("seq")
    assert [leaf.state for leaf in leaves] == ["done", "cancelled", "cancelled"]
    assert not Step.objects.filter(finished_at=None).exists()


def test_a_cancelled_operation_waits_for_its_dead_compensation():
    def fail_once(claim, payload):
        if not DeadLetter.objects.exists():
            raise BadPayload
        assert request_cancel([claim.id])[0] == []
        undo(claim, payload)

    handle = start(lambda claim: [claim.call("a", str), claim.wait_for("b")], compensate=fail_once)
    drain()
    for _ in range(2):
        handle.cancel()
        drain(raise_errors=False)
        assert row(handle).waiting["dead"] == 1
    replay()
    drain()
    assert (row(handle).state, written()) == ("cancelled", ["undone"])


@pytest.mark.parametrize(
    "then",
    [
        lambda claim: claim.check_cancelled(),
        lambda claim: claim.step("a", write, claim),
        lambda claim: claim.call("a", lambda _key: write(claim)),
        lambda claim: claim.sleep("a", 600),
        lambda _claim: 1 / 0,
    ],
)
def test_running_work_stops_and_without_effects_needs_no_compensation(then):
    def body(claim):
        request_cancel([claim.id])
        then(claim)

    handle = start(body, compensate=undo, retry_backoff=[600])
    drain()
    assert (row(handle).state, written()) == ("cancelled", [])


@pytest.mark.quick
def test_a_call_that_failed_is_compensated_without_waiting_for_the_retry():
    handle = start(lambda claim: claim.call("a", int), compensate=undo, retry_backoff=[600])
    drain(raise_errors=False)
    handle.cancel()
    drain()
    assert (row(handle).state, written()) == ("cancelled", ["undone"])
