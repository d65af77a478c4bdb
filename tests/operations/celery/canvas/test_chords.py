"""When every part of a chord has succeeded, its body runs once, with the results in order."""

from contextlib import nullcontext
from io import StringIO
from unittest import mock
from uuid import uuid4

import pytest
from celery import chain, chord, group
from celery.app.task import Context
from celery.exceptions import ChordError
from django.core.management import call_command
from django.db import transaction
from django.db.models.functions import Now
from django.utils import translation

from operations import DatabaseUnavailable, NotAccepting, testing
from operations.calling.submission import Submission
from operations.celery.canvas import overdue, recording, status_text
from operations.celery.canvas.body import Body
from operations.models import Chord, ChordPart, DeadLetter, Operation
from operations.store.controls import kind_controls
from operations.store.database.dedicated import dedicated
from operations.store.ended import task_results
from operations.store.ending import chords
from tests.lab.accepting import operator
from tests.lab.durable import declare
from tests.lab.durable.canvas_app import Tasks, tasks
from tests.lab.durable.echo_app import take

pytestmark = pytest.mark.slow

__all__ = ["tasks"]

#: A header, and what its body gets.
SHAPES = {
    "flat": (lambda t: t.parts("abc"), ["a", "b", "c"]),
    "generator": (lambda t: (t.part.si(value) for value in "abc"), ["a", "b", "c"]),
    "chains": (lambda t: [chain(t.parts("ax")), chain(t.parts("yb"))], ["x", "b"]),
    "nested": (lambda t: [t.part.si("a"), chord(t.parts("bc"), t.part.s())], ["a", ["b", "c"]]),
    "ends_with_group": (
        lambda t: [t.part.si("x") | group(t.parts("ac")), t.part.si("b")],
        [["a", "c"], "b"],
    ),
    "replaced": (lambda t: [t.spread.si("a", "c"), t.become.si("b")], [["a", "c"], "b"]),
}


def review():
    Chord.objects.update(due_at=Now())
    overdue.review()


@pytest.mark.in_ci("flat-*", "chains-*")
@pytest.mark.parametrize("day", ["good", "replayed", "wiped"])
@pytest.mark.parametrize("shape", SHAPES)
def test_the_body_runs_once_with_the_results_in_order(tasks, broker, shape, day):
    header, expected = SHAPES[shape]
    tasks.broken = {"a", "b"} if day == "replayed" else set()
    id = chord(header(tasks), tasks.body.s()).delay().id
    if day == "wiped":
        broker.flush()
    testing.drain(raise_errors=False)
    for value in sorted(tasks.broken, reverse=True):
        tasks.work()
        review()
        tasks.replay(value)
        testing.drain()
    # Celery's own count is the negative control.
    assert tasks.bodies == ([expected] if day == "good" else [])
    tasks.work()
    assert tasks.bodies == [expected] == [tasks.app.AsyncResult(id).result]
    assert len({call.canvas["id"] for call in Operation.objects.all()}) == 1
    assert not ChordPart.objects.exists()
    review()
    assert not Chord.objects.exists()


@pytest.mark.quick
@pytest.mark.parametrize("is_wiped", [False, True])
def test_a_failed_part_fails_the_chord_once(tasks, broker, is_wiped):
    tasks.broken = {"a"}
    result = chord(tasks.parts("ab"), tasks.body.s().on_error(tasks.errback.s())).delay()
    if is_wiped:
        broker.flush()
    tasks.work()
    tasks.replay("a")
    tasks.broken = {"a"}
    tasks.work()
    assert [type(error) for error in (*tasks.errors, result.result)] == [ChordError] * 2
    assert "KeyError('a')" in str(result.result)
    tasks.replay("a")
    tasks.work()
    assert (tasks.app.AsyncResult(result.id).result, len(tasks.errors)) == (["a", "b"], 1)


@pytest.mark.filterwarnings("ignore:task_allow_error_cb_on_chord_header")
@pytest.mark.parametrize("way", ["replaced", "first task", "whole body"])
def test_a_body_that_is_a_chain_keeps_its_errback(tasks, way):
    tasks.broken, errback = {"a"}, tasks.errback.s()
    first, second = tasks.parts("xy")
    match way:
        case "replaced":
            chain(tasks.spread.si("a", "b"), second).on_error(errback).delay()
        case "first task":
            chord(tasks.parts("ab"), first.on_error(errback) | second).delay()
        case "whole body":
            chord(tasks.parts("ab"), (first | second).on_error(errback)).delay()
    tasks.work()
    assert ([type(error) for error in tasks.errors], tasks.runs["y"]) == ([ChordError], 0)


def test_a_part_that_is_repaired_before_the_others_end_fails_nothing(tasks):
    tasks.broken = {"a"}
    header = [tasks.part.si("a"), tasks.part.si("b").set(countdown=100)]
    chord(header, tasks.body.s().on_error(tasks.errback.s())).delay()
    tasks.work()
    tasks.replay("a")
    testing.drain(skip_waits=True)
    tasks.work()
    assert (tasks.bodies, tasks.errors) == ([["a", "b"]], [])


@pytest.mark.parametrize("type", ["chain", "group", "chord"])
def test_a_body_that_is_a_canvas_is_sent_once_although_its_sender_is_lost(tasks, type):
    both = [tasks.body.s(), tasks.body.s()]
    body = {"chain": chain(both), "group": group(both), "chord": chord(both, tasks.part.si("z"))}
    tasks.broken = {"a"}
    chord(tasks.parts("ab"), body[type]).delay()
    with mock.patch.object(tasks.app.control, "broadcast") as broadcast:
        tasks.work()
    broadcast.assert_not_called()  # workers would discard a body that was revoked
    tasks.replay("a")
    testing.drain()
    with mock.patch.object(chords, "close", side_effect=SystemExit), pytest.raises(SystemExit):
        overdue.finish()
    tasks.work()
    assert (tasks.bodies, tasks.runs["z"]) == ([["a", "b"]] * 2, type == "chord")


@pytest.mark.parametrize("shape", ["chains", "nested", "ends_with_group", "replaced"])
def test_an_operator_refuses_new_calls_but_not_the_rest_of_a_canvas(tasks, shape, monkeypatch):
    monkeypatch.setattr("operations.calling.submission._refused_until", {})
    header, expected = SHAPES[shape]
    tasks.body.apply_async([None], countdown=600)
    tasks.part.delay("first")
    chord(header(tasks), tasks.body.s()).delay()
    for task in (tasks.part, tasks.body):
        kind_controls.change(f"celery:{task.name}", operator(), "a backlog", accepting=False)
        with pytest.raises(NotAccepting):
            task.delay("new")
    tasks.work()
    assert tasks.bodies == [expected]
    assert not Operation.objects.filter(state="dead").exists()


def test_a_frozen_chord_can_be_called_twice(tasks):
    frozen = chord(tasks.parts("ab"), tasks.body.s())
    frozen.freeze()
    for _ in range(2):
        frozen.delay()
        tasks.work()
    assert tasks.bodies == [["a", "b"]] * 2


def test_the_body_waits_for_an_added_part(tasks, broker):
    def add(task):
        task.add_to_chord(tasks.part.si("late").set(countdown=100))
        return "first"

    chord([declare(tasks.app, add, bind=True).s(), tasks.part.si("b")], tasks.body.s()).delay()
    tasks.work()
    assert tasks.bodies == []
    broker.flush()
    testing.drain(skip_waits=True)
    tasks.work()
    assert [sorted(results) for results in tasks.bodies] == [["b", "first", "late"]]


@pytest.mark.parametrize("is_atomic", [True, False])
@pytest.mark.parametrize("transactional", [True, False])
def test_the_body_waits_only_for_added_parts_that_outlive_a_rollback(
    durable_app, database, broker, monkeypatch, is_atomic, transactional
):
    durable_app.conf.result_backend = broker.url
    tasks = Tasks(durable_app)
    # A worker counts parts on a connection of its own.
    monkeypatch.setattr(recording, "now", lambda write: dedicated()(write)())
    early = declare(tasks.app, lambda: "x", name="early", sekali={"transactional": transactional})

    def add(task):
        with nullcontext() if is_atomic else transaction.atomic():
            if not task.request.retries:
                task.add_to_chord(early.si().set(countdown=100))
                raise KeyError
            task.add_to_chord(tasks.part.si("c"))
        return "a"

    retried = {"autoretry_for": [KeyError], "default_retry_delay": 0}
    first = declare(tasks.app, add, bind=True, sekali={"atomic": is_atomic}, **retried)
    chord([first.s(), tasks.part.si("b")], tasks.body.s()).delay()
    tasks.work()
    testing.drain(skip_waits=True)
    tasks.work()
    assert [sorted(results) for results in tasks.bodies] == [
        [*("abc" if transactional else "abcx")]
    ]


def test_an_overdue_body_has_the_context_of_its_parts(tasks, broker, settings):
    settings.SEKALI_MIDDLEWARE = ["operations.middleware.Locale"]
    body = declare(
        tasks.app, lambda task, _: [translation.get_language(), task.request.parent_id], bind=True
    )
    with translation.override("de"):
        result = chord(tasks.parts("ab"), body.s()).delay()
    broker.flush()
    tasks.work()
    assert result.result == ["de", result.parent[1].id]


def test_only_a_worker_unpickles_a_chord(tasks, broker):
    tasks.app.conf.update(result_serializer="pickle", accept_content=["json", "pickle"])
    header = [part.set(serializer="pickle") for part in tasks.parts([{1}, {2}])]
    chord(header, tasks.body.s().set(serializer="pickle")).delay()
    broker.flush()
    tasks.work()
    assert tasks.bodies == []
    with mock.patch.object(overdue, "running", wraps=overdue.running, workers={tasks.app}):
        tasks.work()
    assert tasks.bodies == [[{1}, {2}]]


@pytest.mark.parametrize("is_wiped", [False, True])
def test_a_body_that_cannot_be_called_fails_the_chord_once(tasks, broker, is_wiped):
    result = chord(tasks.parts("ab"), tasks.body.s("extra").on_error(tasks.errback.s())).delay()
    if is_wiped:
        broker.flush()
    tasks.work()
    assert "Callback error: TypeError" in str(result.result)
    assert (len(tasks.errors), ChordPart.objects.count()) == (1, 0)


def test_without_the_database_celery_counts_alone(tasks):
    chord(tasks.parts("ab"), tasks.body.s()).delay()
    with mock.patch.object(recording, "persistently", side_effect=DatabaseUnavailable):
        testing.drain()
    tasks.work()
    assert tasks.bodies == [["a", "b"]]


@pytest.mark.parametrize("has_marker", [True, False])
def test_a_failure_that_was_reported_in_an_outage_is_not_reported_again(tasks, broker, has_marker):
    tasks.broken = {"a"}
    chord(tasks.parts("ab"), tasks.body.s().on_error(tasks.errback.s())).delay()
    outage = mock.Mock(side_effect=DatabaseUnavailable)
    with mock.patch.multiple(chords, begin_failing=outage, mark_failed=outage):
        testing.drain(raise_errors=False)
    if not has_marker:
        broker.flush()
    tasks.work()
    assert len(tasks.errors) == (1 if has_marker else 2)
    tasks.replay("a")
    tasks.work()
    assert tasks.bodies == [["a", "b"]]


def test_results_stay_while_a_part_can_be_replayed(tasks):
    tasks.broken = {"a"}
    chord(tasks.parts("ab"), tasks.body.s()).delay()
    tasks.work()
    review()
    assert ChordPart.objects.count() == 2
    tasks.discard()
    review()
    assert (Chord.objects.count(), ChordPart.objects.count()) == (0, 0)


def counted(size):
    """A chord of that size, and a function that counts the success of one of its parts."""
    chord = chords.Chord(str(uuid4()), "canvas", "shop.part", size=size)
    return chord.id, lambda n: chords.count_part(chord, chords.Part(str(n), n, True, b"[1]"))


def test_a_chord_counts_a_part_once(db):
    _, count = counted(2)
    assert [count(0), count(0), count(0)] == [{"is_first": True, "is_complete": False}, None, None]
    assert count(1) == {"is_first": True, "is_complete": True}


@pytest.mark.parametrize("state", ["sent", "refused"])
def test_a_closed_chord_counts_nothing(db, state):
    id, count = counted(1)
    count(0)
    chords.close(id, state)
    assert (count(0), ChordPart.objects.count(), Chord.objects.get().ended) == (None, 0, 1)


def test_one_process_sends_the_body(tasks):
    """The body is not durable, so that no key hides a second call."""
    id, count = counted(1)
    count(0)
    body = declare(tasks.app, lambda _: None, name="plain", sekali=False)
    marked = body.s().set(sekali_chord={"id": id, "canvas": "canvas"})
    first, second = Body(tasks.app, marked), Body(tasks.app, marked)
    with mock.patch.object(body, "apply_async") as call:
        call.side_effect = lambda *_, **__: call.call_count == 1 and second.send([1])
        first.send([1])
        Body(tasks.app, marked).send([1])
    assert call.call_count == 1


def test_celery_hears_of_a_part_once(tasks):
    chord(tasks.parts("ab"), tasks.body.s()).delay()
    first = Operation.objects.order_by("seq").first().payload["celery"]
    request, backend = Context(first), tasks.app.backend
    celerys = mock.Mock()
    for _ in range(2):
        backend.on_chord_part_return.func(backend, celerys, request, "SUCCESS", "a")
    assert celerys.call_count == 1


def test_the_dispatcher_leaves_a_chord_to_the_worker_of_a_running_part(tasks, broker):
    """That worker may have sent the body during an outage, and not have recorded that yet."""

    def dispatch(*_):
        Chord.objects.update(due_at=Now())
        seen.append(chords.find_overdue([part.name], may_unpickle=False))

    seen, part = [], declare(tasks.app, lambda: "a", on_success=dispatch)
    chord([part.s(), part.s()], tasks.body.s()).delay()
    broker.flush()
    testing.drain()
    dispatch()
    assert list(map(len, seen)) == [0, 0, 1]


def test_the_dispatcher_sends_no_body_that_it_cannot_store(tasks, broker):
    """It could not record that either, and would send the body again."""
    chord(tasks.parts("ab"), tasks.body.s()).delay()
    broker.flush()
    testing.drain()
    Chord.objects.update(due_at=Now())
    with mock.patch.object(Submission, "accept", side_effect=DatabaseUnavailable):
        overdue.finish()
    assert (take(tasks.app), Chord.objects.get().state) == ([], "sending")
    tasks.work()
    assert tasks.bodies == [["a", "b"]]


def kept_results():
    parts = ChordPart.objects.filter(result__isnull=False)
    return parts.count(), Operation.objects.filter(returned__isnull=False).count()


def test_forget_erases_the_copies_of_a_result(tasks):
    tasks.broken = {"a"}
    result = chord(tasks.parts("abc"), tasks.body.s()).delay()
    tasks.work()
    tasks.app.AsyncResult(result.parent[1].id).forget()
    assert kept_results() == (2, 1)
    result.forget()
    assert kept_results() == (0, 0)
    assert not Operation.objects.filter(result__isnull=False).exists()


@pytest.mark.parametrize("options", [{}, {"atomic": True, "keep_arguments": True}])
def test_forget_may_come_before_the_ending_is_stored(tasks, options):
    """The backend has the result first, so this is the order of ``get()`` and ``forget()``."""

    def forget(task, retval, task_id, *_):
        task.app.AsyncResult(task_id).forget()

    declare(tasks.app, lambda: "s3cret", on_success=forget, sekali=options).delay()
    tasks.work()
    (row,) = Operation.objects.values()
    assert (row["state"], "s3cret" in str(row)) == ("done", False)


def test_forget_by_id_erases_the_copy(app_with_db, broker):
    app_with_db.conf.result_backend = broker.url
    id = declare(app_with_db, lambda: "s3cret").delay().id
    testing.drain()
    assert kept_results() == (0, 1)
    app_with_db.AsyncResult(id).forget()
    assert kept_results() == (0, 0)


def test_forget_works_without_the_database(tasks, caplog):
    result = tasks.part.delay("a")
    tasks.work()
    with mock.patch.object(task_results, "execute", side_effect=DatabaseUnavailable):
        result.forget()
    assert (result.state, "result_not_forgotten" in caplog.text) == ("PENDING", True)


def test_a_chord_that_is_under_way_keeps_a_forgotten_result_for_its_body(tasks, broker):
    header = [tasks.part.si("a"), tasks.part.si("b").set(countdown=100)]
    result = chord(header, tasks.body.s()).delay()
    tasks.work()
    result.parent[0].forget()
    review()
    broker.flush()
    testing.drain(skip_waits=True)
    review()
    tasks.work()
    assert (tasks.bodies, ChordPart.objects.count()) == ([["a", "b"]], 0)


@pytest.mark.parametrize("shape", ["flat", "nested"])
def test_a_failed_chord_keeps_its_results_while_a_part_can_be_replayed(tasks, shape, broker):
    tasks.app.conf.result_expires = 0.001
    tasks.broken = {"b"}
    chord(SHAPES[shape][0](tasks), tasks.body.s()).delay()
    testing.drain(raise_errors=False)
    broker.flush()
    review()
    tasks.replay("b")
    tasks.work()
    assert (tasks.bodies, ChordPart.objects.count()) == ([SHAPES[shape][1]], 0)


def test_a_failed_chord_cannot_be_finished_without_a_forgotten_result(tasks):
    tasks.broken = {"b"}
    result = chord(tasks.parts("ab"), tasks.body.s()).delay()
    tasks.work()
    result.parent[0].forget()
    assert "was erased" in str(status_text.after_replay(DeadLetter.objects.all()))
    call_command(
        "sekali", "dead-letters", "replay", DeadLetter.objects.get().pk, stderr=(said := StringIO())
    )
    assert "was erased" in said.getvalue()
    tasks.replay("b")
    tasks.work()
    assert (tasks.bodies, tasks.runs["['b']"]) == ([], 0)


def test_the_body_of_another_deployment_is_left_alone(tasks, broker):
    chord(tasks.parts("ab"), tasks.body.s()).delay()
    broker.flush()
    testing.drain()
    Chord.objects.update(deployment="production")
    tasks.work()
    assert tasks.bodies == []


def test_a_plain_call_has_no_place(tasks):
    tasks.part.delay("a")
    tasks.work()
    assert (Operation.objects.get().canvas, Chord.objects.count()) == (None, 0)


def test_the_first_part_of_a_generator_is_not_held_back(tasks):
    """Celery reads two parts before it sends any, so nobody knows yet how slow the generator is."""
    stored = []

    def header():
        yield from tasks.parts("ab")
        stored.append(Operation.objects.count())
        yield tasks.part.si("c")

    chord(header(), tasks.body.s())()
    assert stored == [1]


def test_each_failed_member_of_a_body_calls_link_error(tasks):
    tasks.broken = {"x", "y"}
    canvas = chord(tasks.parts("a"), group(tasks.parts("bxy")))
    canvas.body.link_error(tasks.errback.s())
    canvas.delay()
    tasks.work()
    assert [error.args for error in tasks.errors] == [("x",), ("y",)]
