"""``make_durable()`` on the project's own prefork worker, with a result backend."""

import json
import uuid
from decimal import Decimal
from fractions import Fraction

import pytest
from celery import chord
from celery.exceptions import TaskRevokedError, TimeLimitExceeded, WorkerLostError
from django.contrib.auth.models import Group
from django.core.management import call_command
from django.db import transaction
from django.utils import translation

from operations.celery.calls import publishing
from operations.celery.dispatcher import stored_calls
from operations.formats import nesting
from operations.formats.task_ids import task_id_of
from operations.models import DeadLetter, Operation
from operations.operators.bulk_actions.run_again import run_again
from operations.store.controls.audit import Author
from operations.store.ended import dead_letters
from operations.store.waiting import outbox
from tests.lab.waiting import PATIENCE, wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def app(shared_site):
    with shared_site.app() as app:
        yield app


@pytest.fixture
def tasks(app):
    return type("Tasks", (), dict(app.tasks))


@pytest.fixture
def notes(shared_site):
    return shared_site.notes


@pytest.fixture
def name():
    return str(uuid.uuid4())


def get(result, **options):
    return result.get(timeout=PATIENCE, **options)


def ended(result):
    rows = Operation.objects.filter(payload__celery__id=result.id)
    return wait_until(lambda: rows.exclude(finished_at=None).first())


def all_ended():
    wait_until(lambda: not Operation.objects.filter(finished_at=None).exists())


def test_the_worker_is_the_projects_own(app, tasks, notes):
    result = tasks.context.apply_async(headers={"own": 1})
    headers, correlation_id, *rest = get(result)
    assert type(result) is app.AsyncResult
    assert (headers["own"], "sekali" in headers, correlation_id) == (1, False, result.id)
    assert rest == ["0", False, False]
    assert (ended(result).kind, ended(result).state) == ("celery:context", "done")
    assert notes.of("worker") == ["bootstep"]
    assert app.control.ping(timeout=PATIENCE, limit=1)


def test_a_call_of_a_task_outside_a_transaction_opens_no_connection(tasks):
    result = tasks.calls.delay()
    assert get(result) is False
    assert ended(result.children[0]).state == "done"


def test_any_serializer_and_size(app, tasks):
    pickled = tasks.echo.apply_async([Fraction(1, 2), "x"], serializer="pickle", countdown=0.1)
    large = app.send_task("echo", ["x" * 300_000], compression="zlib", countdown=0.1)
    ordered = tasks.echo.apply_async([{"zz": Decimal("1.10"), "a": 1e30}], countdown=0.1)
    assert "EncodeError" in repr(get(pickled, propagate=False))  # only its result is not JSON
    assert len(get(large)) == 300_000
    assert repr(get(ordered)) == "{'zz': Decimal('1.10'), 'a': 1e+30}"


def test_a_call_that_the_worker_cannot_read_becomes_a_dead_letter(tasks):
    """Its class may have moved in a deploy. Celery drops the message, so resending cannot help."""

    class Moved:
        def __reduce__(self):
            return int, ("it is gone",)

    result = tasks.echo.apply_async([Moved()], serializer="pickle")
    assert (ended(result).state, ended(result).history.get().error_type) == ("dead", "DecodeError")
    assert type(get(result, propagate=False)).__name__ == "DecodeError"


@pytest.mark.parametrize("levels", [201, 600, 100_000])
@pytest.mark.parametrize("task", ["echo", "unique_echo"])
def test_another_senders_call_that_is_too_deep_becomes_a_dead_letter(app, name, task, levels):
    with app.producer_or_acquire() as producer:
        producer.publish(
            f"[[{'[' * levels}{']' * levels}], {{}}, {{}}]",
            content_type="application/json",
            routing_key="celery",
            headers={"task": task, "id": name},
        )
    row = ended(app.AsyncResult(name))
    assert (row.state, row.history.get().error_type) == ("dead", "DecodeError")
    assert "nested more than 200 levels" in DeadLetter.objects.get(operation=row).message
    assert get(app.tasks["echo"].delay("next")) == "next"


def test_a_stored_call_that_is_too_deep_becomes_a_dead_letter(tasks, monkeypatch):
    deepest = json.loads("[" * 200 + "]" * 200)
    assert get(tasks.echo.delay(deepest)) == deepest
    monkeypatch.setattr(nesting, "is_too_deep", lambda *_: False)
    result = tasks.echo.delay(json.loads("[" * 600 + "]" * 600))
    assert (ended(result).state, result.state) == ("dead", "FAILURE")


def test_the_whole_canvas_is_durable(tasks):
    before = Operation.objects.count()
    echo = tasks.echo
    assert get((echo.s(1) | chord([echo.s(), echo.s(2)], echo.s())).delay()) == [1, [1, 2]]
    assert get(echo.chunks([[1], [2], [3]], 2).apply_async()) == [[1, 2], [3]]
    assert Operation.objects.count() - before == 6


def test_retry_and_replace_outlast_the_tasks_own_transaction(tasks):
    assert get(tasks.retries_in_transaction.delay()) == 1
    assert get(tasks.replaced_in_transaction.delay()) == [1, 2]


@pytest.mark.quick
def test_a_lost_task_runs_again_without_failing_its_chord(tasks, notes, name):
    header = [tasks.dies.s(1).on_error(tasks.tell.si(name=name)), tasks.echo.s(2)]
    result = chord(header, tasks.echo.s()).delay()
    assert get(result) == [[0, True], 2]
    assert notes.of(name) == []
    assert "task_failure" not in notes.of(result.parent[0].id)


def test_the_backend_learns_of_the_last_lost_worker(tasks, notes, name):
    result = tasks.dies.apply_async([99], link_error=tasks.tell.si(name=name))
    with pytest.raises(WorkerLostError):
        get(result)
    wait_until(lambda: notes.of(name))
    all_ended()
    assert (ended(result).state, notes.of(name)) == ("dead", ["told"])


@pytest.mark.parametrize(
    ("task", "state", "runs"),
    [("dies_with_acks_late", "dead", 1), ("rejected_when_lost", "done", 2)],
)
def test_acks_late_repeats_a_lost_child_only_where_celery_would(tasks, notes, task, state, runs):
    result = getattr(tasks, task).delay()
    wait_until(result.ready)
    all_ended()
    assert (ended(result).state, notes.of(result.id).count("ran")) == (state, runs)


def test_celerys_own_retry_for_a_lost_worker_is_the_only_one(tasks, notes):
    result = tasks.retried_when_lost.delay()
    assert get(result) == 1
    all_ended()
    assert (ended(result).attempts, notes.of(result.id).count("ran")) == (2, 2)


def test_what_follows_a_task_runs_once_although_it_ran_twice(tasks, notes, name):
    callbacks = [tasks.tell.si(number, name=name) for number in (1, 2)]
    first = tasks.dies_late.s().set(link=callbacks)
    result = (first | tasks.tell.si("next", name=name)).delay()
    assert ended(result.parent).losses == 1
    all_ended()
    assert sorted(notes.of(name)) == ["1", "2", "next"]


def test_an_atomic_task_commits_once_and_before_its_result(tasks, name):
    result = tasks.create_then_die.delay(name)
    assert Group.objects.filter(name=get(result)).exists()
    assert (ended(result).state, ended(result).losses) == ("done", 1)
    with pytest.raises(KeyError):
        get(tasks.create_then_fail.delay("never"))
    assert not Group.objects.filter(name="never").exists()


def test_a_resource_and_middleware(tasks, notes, name, settings):
    settings.SEKALI_MIDDLEWARE = ["operations.middleware.Locale"]
    with translation.override("de"):
        results = [tasks.in_turn.delay(name) for _ in range(4)]
    assert {ended(result).state for result in results} == {"done"}
    assert notes.of(name) == ["begins in de", "ends"] * 4


def test_what_middleware_sets_in_the_session_lasts_for_its_task(tasks):
    """Celery closes the connection before each task, when middleware has already used it."""
    assert [get(tasks.tenant.delay()) for _ in range(2)] == ["acme"] * 2
    assert [get(tasks.without_tenant.delay()) for _ in range(2)] == [None] * 2


def test_link_error_of_a_rejected_call_has_the_context_of_that_call(tasks, notes, name, settings):
    """The worker's main process sends it, where no middleware runs."""
    settings.SEKALI_MIDDLEWARE = ["operations.middleware.Locale"]
    with translation.override("de"):
        tasks.rejects.apply_async(link_error=tasks.in_turn.si(name))
    assert wait_until(lambda: notes.of(name))[0] == "begins in de"


def test_a_hard_time_limit_is_final_and_calls_link_error(tasks, notes):
    result = tasks.wait.apply_async(time_limit=2, link_error=tasks.errback.s())
    with pytest.raises(TimeLimitExceeded):
        get(result)
    get(tasks.echo.delay(1))  # the main process has handled the limit
    all_ended()
    assert DeadLetter.objects.get(operation=result.id).category == "timeout"
    assert (ended(result).attempts, notes.of(result.id).count("errback")) == (1, 1)


def test_a_retry_outlasts_the_time_limit_of_the_run_that_made_it(tasks, notes):
    result = tasks.retries_then_hangs.apply_async(time_limit=10)
    wait_until(lambda: Operation.objects.get(pk=result.id).state == "dead")
    wait_until(lambda: "retried" in notes.of(result.id))


def test_reject_with_requeue_reopens_the_operation(tasks, notes):
    result = tasks.requeued.delay()
    assert get(result) == "again"
    assert ended(result).state == "done"
    get(tasks.echo.delay(1))  # the worker has read the message that Celery has requeued
    assert notes.of(result.id) == ["task_received", "task_prerun", "ran"] * 2


def test_a_duplicate_sends_no_signal_and_terminate_still_finds_the_task(app, tasks, notes):
    result = tasks.wait.apply_async()
    wait_until(lambda: "started" in notes.of(result.id))
    row = Operation.objects.filter(pk=result.id).values().get()
    row |= {"note": None, "epoch": None, "is_replay": False}
    for is_resent in (False, True):
        message, ticket = stored_calls.message_of(tasks.wait, row, is_resent=is_resent)
        with app.producer_or_acquire() as producer:
            publishing.publish(app, producer, message, ticket)
    get(tasks.echo.delay(1))  # the worker has read the duplicates
    (active,) = app.control.inspect(timeout=PATIENCE, limit=1).active().values()
    assert result.id in [each["id"] for each in active]
    result.revoke(terminate=True)
    with pytest.raises(TaskRevokedError):
        get(result)
    assert ended(result).state == "cancelled"
    wait_until(lambda: "task_revoked" in notes.of(result.id))
    assert notes.of(result.id) == ["task_received", "task_prerun", "started", "task_revoked"]


@pytest.mark.parametrize("how", ["result", "broadcast", "command"])
def test_a_revocation_is_stored_and_reaches_the_backend(app, tasks, notes, how):
    result = tasks.echo.apply_async([1], countdown=600)
    if how == "result":
        result.revoke()
    elif how == "broadcast":  # as Flower and ``celery control`` do
        app.control.broadcast("revoke", arguments={"task_id": result.id})
    else:
        call_command("sekali", "calls", "bulk-cancel", f"--id={result.id}", "--reason=test")
    with pytest.raises(TaskRevokedError):
        get(result)
    assert ended(result).state == "cancelled"
    assert wait_until(lambda: notes.of(result.id)) == ["task_revoked"]


@pytest.mark.parametrize("options", [{"expires": -1}, {"expires": 0.5, "countdown": 600}])
def test_expiry_is_announced_once(tasks, notes, options):
    result = tasks.echo.apply_async([1], **options)
    with pytest.raises(TaskRevokedError, match="expired"):
        get(result)
    wait_until(lambda: ended(result).announced)
    get(tasks.echo.delay(1))
    assert notes.of(result.id) == ["task_revoked"]


def test_expires_ends_retries(tasks):
    result = tasks.polls.apply_async(expires=3)
    with pytest.raises(TaskRevokedError, match="expired"):
        get(result)
    assert ended(result).state == "cancelled"


def test_a_replay_runs_although_the_worker_remembers_its_id_as_revoked(app, tasks):
    result = tasks.fails_once.apply_async(expires=600)
    assert ended(result).state == "dead"
    app.control.revoke(result.id, reply=True, timeout=PATIENCE, limit=1)
    assert dead_letters.replay(DeadLetter.objects.get(operation=result.id).pk, by=None)
    assert (ended(result).state, ended(result).result) == ("done", "mended")


def test_a_worker_forgets_only_the_revocations_of_dead_calls(app, tasks):
    """Any worker that knew such a revocation would cancel a replay at its first retry."""
    dead, waiting = tasks.fails_once.delay(), tasks.echo.apply_async([1], countdown=600)
    assert ended(dead).state == "dead"
    app.control.revoke([dead.id, waiting.id], reply=True, timeout=PATIENCE, limit=1)

    def remembered():
        [ids] = app.control.inspect(timeout=PATIENCE, limit=1).revoked().values()
        return ids

    wait_until(lambda: dead.id not in remembered())
    assert waiting.id in remembered()


def test_a_revoked_call_with_a_resource_runs_again_under_a_new_id(app, tasks, notes, name):
    result = tasks.in_turn.apply_async([name], countdown=600)
    app.control.revoke(result.id, reply=True, timeout=PATIENCE, limit=1)
    id = run_again(ended(result).pk, Author("test"), "test", force=True)
    assert outbox.run_now([id])  # it has kept its countdown
    get(new := app.AsyncResult(task_id_of(id)))
    assert (ended(new).resource, len(notes.of(name))) == (f"order:{name}", 2)
    wait_until(lambda: result.state == "REVOKED")


def test_a_call_waits_for_its_commit_and_a_lost_message_is_sent_again(tasks):
    with transaction.atomic():
        result = tasks.echo.delay(1)
        transaction.get_connection().run_on_commit.clear()  # the process dies after its commit
    assert get(result) == 1


def test_run_now_ends_a_delay(tasks):
    result = tasks.echo.apply_async([1], countdown=6000)
    assert outbox.run_now([Operation.objects.get(pk=result.id).pk])
    assert get(result) == 1


def test_a_plain_message_runs_as_before_and_one_whose_row_is_lost_gets_another(app, tasks):
    before = Operation.objects.count()
    assert get(type(app).send_task(app, "echo", [1])) == 1
    with transaction.atomic():
        lost = tasks.echo.delay(2)
        Operation.objects.filter(pk=lost.id).delete()
    assert (get(lost), ended(lost).state, Operation.objects.count()) == (2, "done", before + 1)


def test_messages_children_and_forget(tasks, notes):
    result, seen = tasks.reports.delay(), []

    def on_message(meta):
        seen.append(meta["status"])
        notes.add(result.id, "go")

    child = get(result, on_message=on_message)
    assert (seen[0], [each.id for each in result.children]) == ("PROGRESS", [child])
    result.forget()
    assert result.state == "PENDING"
