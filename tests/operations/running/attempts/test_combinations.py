"""Ordinary handlers that use several features at once."""

from collections import Counter, defaultdict
from datetime import timedelta
from ipaddress import ip_interface

import pytest
from django.contrib.auth.models import Group, User
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.utils import timezone

from operations import (
    DependencyError,
    NotAccepting,
    NotReady,
    OperationFailed,
    QuotaUsedUp,
    Refused,
    UnknownKind,
    operation,
)
from operations.calling import schedules
from operations.definitions import encoding
from operations.definitions.backoff import LONGEST, delay_before_retry
from operations.models import Attempt, Operation, Schedule
from operations.store.ending.cancellation import request_cancel
from operations.store.running import steps
from operations.testing import drain
from tests.lab.accepting import owner
from tests.operations.definitions.declared import Input
from tests.operations.running.attempts.running import failures, row, write, written
from tests.operations.running.attempts.step_handlers import start, undo
from tests.operations.store.steps import claim as take

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]


def raising(make):
    def body():
        raise make()

    return body


@pytest.mark.parametrize(("compensate", "state"), [(None, "failed"), (undo, "dead")])
def test_a_resumed_handler_may_refuse_before_it_reaches_its_steps(db, compensate, state):
    def body(claim):
        if written():
            raise Refused("withdrawn")
        claim.step("a", write, claim)
        claim.sleep("b", 60)

    handle = start(body, compensate=compensate)
    drain(skip_waits=True, raise_errors=False)
    assert row(handle).state == state


@pytest.mark.parametrize("crash", [False, True])
def test_a_signal_that_was_accepted_beats_the_time_out(db, crash):
    def poll():
        handle.signal("a", "paid")

    handle = start(lambda claim: claim.wait_for("a", 0, poll=poll))
    drain(crash=crash)
    assert row(handle).result == "paid"


def test_a_signal_is_refused_if_the_time_out_commits_first(database, broker):
    handle = start(lambda: None)
    claim = take(handle.id, handle.kind)
    steps.store(claim.row, "a", "signal", timed_out=True)
    assert not handle.signal("a")


def test_a_parent_does_not_succeed_because_its_own_cancellation_ended_its_children(db):
    child = operation("t.child")(lambda: 1)

    def body(claim):
        create = claim._create_children
        claim._create_children = lambda *args: (create(*args), request_cancel([claim.id]))
        return [handle.result for handle in claim.map("a", child, [{}])]

    handle = start(body)
    drain()
    assert row(handle).state == "cancelled"


def test_a_compensation_needs_only_one_slot_of_a_shared_resource(db):
    @operation("t.shared", atomic=False, resource="r", concurrency=2, compensate=undo)
    def shared(claim):
        claim.step("a", int)
        claim.wait_for("b")

    handle = shared.enqueue()
    drain()
    take(shared.enqueue().id, "t.shared")
    handle.cancel()
    drain()
    assert (row(handle).state, written()) == ("cancelled", ["undone"])


@pytest.mark.parametrize(
    "make",
    [
        lambda: NotReady(timedelta(minutes=10)),
        lambda: DependencyError("mail", retry_after=timedelta(minutes=10)),
        lambda: DependencyError("mail", retry_after="600"),
        lambda: NotAccepting("follow.up", True, 600),
        lambda: QuotaUsedUp("follow.up", 600),
    ],
)
def test_a_handler_waits_as_long_as_its_error_asks(db, make):
    handle = start(raising(make))
    drain()
    waiting = row(handle)
    assert waiting.not_before - waiting.started_at >= timedelta(minutes=10)
    assert (waiting.state, waiting.bugs) == ("pending", 0)


@pytest.mark.parametrize(
    ("make", "outcome", "error_type"),
    [
        (lambda: NotReady("the file is missing"), "dead", "ValueError"),
        (lambda: NotReady(float("inf")), "dead", "ValueError"),
        (lambda: DependencyError("mail", retry_after=None), "dead", "DependencyError"),
        (lambda: DependencyError(OSError("down")), "dead", "DependencyError"),
        (lambda: Refused(404), "refused", "404"),
    ],
)
def test_odd_arguments_of_an_error_do_not_look_like_a_lost_worker(db, make, outcome, error_type):
    start(raising(make), max_retries=0)
    drain(raise_errors=False)
    assert Attempt.objects.values_list("outcome", "error_type").get() == (outcome, error_type)


def test_a_doubling_backoff_lasts_for_any_number_of_retries():
    assert delay_before_retry(1, 5_000, jitter=False) == LONGEST


@pytest.mark.parametrize("atomic", [True, False])
def test_a_handler_may_delete_its_own_owner(db, atomic):
    @operation("t.leave", atomic=atomic)
    def leave(claim):
        User.objects.filter(pk=claim.owner_id).delete()

    leave.using(owner=owner(), key="k").enqueue()
    drain(crash=True)
    assert Operation.objects.values_list("state", "owner").get() == ("done", None), failures()


@pytest.mark.parametrize(
    "value", [Counter("aab"), defaultdict(list, a=[1]), ip_interface("10.0.0.1/24")]
)
def test_subclasses_from_the_standard_library_keep_their_types(db, value):
    echo = operation("t.echo", atomic=False)(lambda claim, x: repr(claim.step("a", lambda: x)))
    handle = echo.enqueue(value)
    drain()
    assert row(handle).result == repr(value)


def test_an_instance_is_read_from_the_database_that_it_would_be_saved_to(database, settings):
    class Replicas:
        def db_for_write(self, _model, **_hints):
            return "default"

    def restored_from():
        rows = Group.objects.using("other").filter(name="a")
        one, (first,) = encoding.decode(encoding.encode([rows.get(), rows]))
        return {one._state.db, first._state.db}

    Group.objects.create(name="a")
    connections["other"] = connections["default"]
    try:
        assert restored_from() == {"other"}
        settings.DATABASE_ROUTERS = [Replicas()]
        assert restored_from() == {"default"}
    finally:
        del connections["other"]


def test_a_step_may_return_values_and_a_sleep_may_end_at_a_time(db):
    until = timezone.now() + timedelta(days=1)

    def body(claim):
        names = claim.step("a", Group.objects.filter(name="a").values_list, "name", flat=True)
        claim.sleep("b", until)
        return names

    Group.objects.create(name="a")
    handle = start(body)
    drain()
    assert until <= row(handle).not_before < until + timedelta(hours=1)
    drain(skip_waits=True)
    assert row(handle).result == ["a"]


def test_mistakes_are_explained(database, broker):
    async def work(): ...

    coroutine = work()
    coroutine.close()
    handle = start(lambda claim: claim.step("a", lambda: coroutine))
    drain(raise_errors=False)
    assert "async_to_sync" in failures()[0][1]
    with pytest.raises(OperationFailed, match=f"manage.py sekali calls show {handle.id}"):
        handle.wait(0)
    with pytest.raises(ImproperlyConfigured, match="unique takes a string"):
        start(work, unique=True)
    with pytest.raises(ValueError, match=r'"name": \["This field is required'):
        start(work, serializer=Input)
    orphan = operation("t.orphan")(work).using(owner=999_999)
    for enqueue in (
        orphan.enqueue,
        orphan.using(key="k").enqueue,
        lambda: orphan.enqueue_many([{}]),
    ):
        with pytest.raises(ValueError, match="existing user"):
            enqueue()


def test_a_schedule_is_paused_by_its_new_name_and_not_by_a_wrong_one(db):
    operation("t.new", aliases=["t.old"], every=timedelta(days=1))(lambda: None)
    now = timezone.now()
    Schedule.objects.create(name="t.old", definition="", next_at=now, declared_at=now)
    for change in (schedules.pause, schedules.resume):
        assert [change("t.new"), change("t.new")] == [True, False]
        with pytest.raises(UnknownKind, match="typo"):
            change("typo")
