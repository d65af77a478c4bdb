"""What Celery's features do with stored calls. ``drain()`` runs them."""

import asyncio
import io
import json
import logging
from datetime import UTC, datetime, timedelta
from functools import partial
from unittest import mock
from uuid import UUID

import pytest
from celery import Celery, chord, group
from celery.exceptions import ChordError, TaskRevokedError, WorkerLostError
from django.contrib.auth.models import Group
from django.core.management import CommandError, call_command
from django.db import connection, transaction
from django.db.models.functions import Now
from django.utils import translation
from uuid_utils.compat import uuid7

from operations import Enqueuer, operation, testing
from operations.celery import make_durable
from operations.celery.child import tracing
from operations.celery.dispatcher import endings
from operations.celery.tasks import declaration, differences
from operations.models import DeadLetter, IdempotencyRecord, Operation
from operations.observability.redaction import redact_value
from operations.operators.bulk_actions.run_again import run_again
from operations.operators.dead_letters import payload_edit, review
from operations.operators.dead_letters.representation import LetterDetails
from operations.operators.dead_letters.skip_reasons import CannotReplay
from operations.operators.diagnostics.figures import history
from operations.store.claiming import claims
from operations.store.controls.audit import Author
from operations.store.ended import dead_letters, task_results
from operations.store.ending import rescue
from tests.lab.accepting import operator
from tests.lab.durable import declare
from tests.lab.waiting import PATIENCE

pytestmark = pytest.mark.slow


@pytest.fixture
def task(app_with_db):
    return lambda **options: partial(declare, app_with_db, **options)


@pytest.fixture
def echo(task):
    return task(name="echo")(lambda value: value)


@pytest.fixture
def backend(app_with_db, broker):
    app_with_db.conf.result_backend = broker.url


def everything_stored():
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT o::text FROM operations_operation o UNION ALL "
            "SELECT a::text FROM operations_attempt a"
        )
        return str(cursor.fetchall())


def announce():
    endings.announce(list(declaration.tasks))


def command(*arguments):
    call_command("sekali", *arguments, stdout=(out := io.StringIO()))
    return out.getvalue()


def test_a_header_from_the_applications_send_task_arrives(broker, db):
    class Tenants(Celery):
        def send_task(self, name, args=None, kwargs=None, **options):
            options["headers"] = {**(options.get("headers") or {}), "schema": "acme"}
            return super().send_task(name, args, kwargs, **options)

    with Tenants("shop", broker=broker.url, set_as_current=False, fixups=[]) as app:
        make_durable(app)
        result = declare(app, lambda self: self.request.headers["schema"], bind=True).delay()
        testing.drain()
        assert result.get() == "acme"


def test_every_retry_of_a_run_is_kept_under_one_task_id(task):
    sent = []

    @task(bind=True)
    def send(self, mails):
        for mail in mails:
            if self.request.retries:
                sent.append(mail)
            else:
                self.retry([[mail]], countdown=60, throw=False)

    result = send.delay(["a", "b", "c"])
    testing.drain(skip_waits=True)
    assert sorted(sent) == ["a", "b", "c"]
    events = [each.what for each in history.history(Operation.objects.get(pk=result.id))]
    assert events.count("another call with this task id") == Operation.objects.count() - 1


def test_the_tasks_own_rollback_keeps_its_retries_and_drops_its_calls(task, echo):
    seen = []

    @task(bind=True)
    def send(self, mail=None):
        seen.append(mail)
        if mail is None:
            with transaction.atomic():
                echo.delay(1)
                self.retry(["a"], throw=False)
                raise self.retry(["b"])

    send.delay()
    testing.drain(skip_waits=True)
    assert (len(seen), set(seen)) == (3, {None, "a", "b"})
    assert not Operation.objects.filter(kind="celery:echo").exists()


def test_the_tasks_own_rollback_keeps_its_replacement(task, echo):
    @task(bind=True)
    def outer(self):
        with transaction.atomic():
            return self.replace(echo.s("replaced"))

    result = outer.delay()
    testing.drain()
    assert result.get() == "replaced"


def test_what_follows_a_task_is_stored_once_although_it_ran_twice(task, echo):
    runs = []
    first = task(name="first")(lambda: runs.append(1))
    (first.s().set(link=echo.si("callback")) | echo.si("next")).delay()
    testing.drain(crash=True)
    assert len(runs) > 1
    assert Operation.objects.filter(kind="celery:echo").count() == 2


@pytest.mark.parametrize("keep", [False, True])
def test_arguments_are_stored_once_and_erased_on_success(task, keep):
    @task(bind=True, sekali={"keep_arguments": keep})
    def send_code(self, code):
        if not self.request.retries:
            raise self.retry(countdown=0)

    result = send_code.delay("code-739146")
    assert everything_stored().count("739146") == 1
    testing.drain(skip_waits=True, crash=True)
    assert ("739146" in everything_stored(), result.state) == (keep, "SUCCESS")


def test_a_dead_letter_keeps_its_arguments_and_hides_them_by_name(task, echo):
    @task()
    def reset(user, token, *more):
        raise KeyError

    reset.apply_async(["ada", "739146", 3], link=echo.si("739146"), argsrepr="('ada', '739146', 3)")
    testing.drain(raise_errors=False)
    letter = DeadLetter.objects.get()
    assert LetterDetails(letter).data["payload"]["args"] == ["ada", "[hidden]", 3]
    assert "739146" not in f"{LetterDetails(letter).data} {history.history(letter.operation)}"
    # The negative control: the rule for operations, which goes by the payload's keys.
    assert "739146" in str(redact_value(letter.operation.payload)["args"])
    assert "739146" not in str(LetterDetails(letter, context={"sensitive": True}).data)


def test_an_operator_can_edit_arguments_but_not_their_format(task):
    result = task(name="invert")(lambda number: 1 / number).delay(0)
    testing.drain(raise_errors=False)
    letter = DeadLetter.objects.get()
    old = letter.operation.payload
    pickled = old["celery"]["sekali"] | {"format": ["application/x-python-serialize", "binary"]}
    with pytest.raises(CannotReplay, match="cannot be changed"):
        payload_edit.edited(letter, old | {"celery": old["celery"] | {"sekali": pickled}})
    edited = payload_edit.edited(letter, old | {"args": [4]})
    dead_letters.replay_edited(letter.pk, edited, revision=1, resource="", by=None, reason="")
    testing.drain()
    assert result.get() == 0.25


def test_edited_arguments_decide_the_resource(task):
    task(name="invert", sekali={"resource": "shelf:{shelf}"})(lambda shelf: 1 / shelf).delay(0)
    testing.drain(raise_errors=False)
    letter = DeadLetter.objects.get()
    old = letter.operation.payload
    with pytest.raises(CannotReplay, match="do not fit the task"):
        payload_edit.edited(letter, old | {"args": []})
    review.replay(letter, by=operator(), reason="test", payload=old | {"args": [4]})
    assert Operation.objects.get().resource == "shelf:4"


def test_large_arguments_and_results(task):
    result = task(name="join")(lambda a, b: a + b).delay("a" * 200_000, b="b" * 140_000)
    testing.drain()
    assert result.get() == "a" * 200_000 + "b" * 140_000


def test_ignore_result_forget_and_result_expires(task, echo):
    ignored = echo.apply_async(["value-1"], ignore_result=True)
    forgotten, expired, kept = (echo.delay(f"value-{number}") for number in (2, 3, 4))
    testing.drain()
    row = Operation.objects.get(pk=kept.id)
    assert row.result_until - row.finished_at == timedelta(days=1)
    forgotten.forget()
    Operation.objects.filter(pk=expired.id).update(result_until=Now())
    task_results.erase_expired()
    assert [f"value-{n}" in everything_stored() for n in (1, 2, 3, 4)] == [False] * 3 + [True]
    assert (ignored.get(), forgotten.state, expired.state) == (None, "PENDING", "PENDING")


def test_a_result_lasts_as_long_as_its_key(echo):
    """Otherwise a repeated call would find the operation, and wait for its result for ever."""
    keyed, chained = echo.apply_async([1], key="k"), (echo.s(2) | echo.s()).delay()
    testing.drain()
    until = IdempotencyRecord.objects.get(key="k").expires_at
    assert Operation.objects.get(pk=keyed.id).result_until >= until
    assert Operation.objects.get(payload__celery__id=chained.id).result_until < until


def test_a_call_that_a_stopping_worker_has_returned_still_expires(echo):
    result = echo.apply_async([1], expires=3600)
    row = Operation.objects.get()
    assert claims.claim(row.pk, "celery:echo", claimed_by="p#1", fifo=False)
    rescue.return_claims_of("p")
    row.payload["celery"]["expires"] = "2000-01-01T00:00:00+00:00"
    Operation.objects.update(payload=row.payload)
    testing.drain()
    assert result.state == "REVOKED"


def test_children_and_on_message_without_a_backend(task, echo):
    result, seen = task(name="parent")(lambda: echo.delay(1).id).delay(), []
    testing.drain()
    child = result.get(on_message=lambda meta: seen.append(meta["status"]))
    assert (seen, [(each.id, each.get()) for each in result.children]) == (
        ["SUCCESS"],
        [(child, 1)],
    )


@pytest.mark.usefixtures("backend")
@pytest.mark.parametrize("order", [1, -1])
def test_with_a_backend_a_group_may_mix_durable_and_plain_tasks(app_with_db, task, echo, order):
    plain = task(name="plain", sekali=False)(lambda: 2)
    result = group([echo.s(1), plain.s()][::order]).delay()

    def work():
        testing.drain()
        app_with_db.backend.mark_as_done(result.results[::order][1].id, 2)  # as its worker would

    assert result.get(timeout=PATIENCE, on_interval=work) == [1, 2][::order]


@pytest.mark.usefixtures("backend")
def test_with_a_backend_a_task_can_be_replaced_by_a_group(task, echo):
    result = task(name="t", bind=True)(lambda self: self.replace(group(echo.s(1)))).delay()
    testing.drain()
    assert result.get(timeout=PATIENCE) == [1]


@pytest.mark.usefixtures("backend")
def test_a_failing_chord_raises_what_celery_does(task, echo):
    part = task(name="broken")(lambda: 1 / 0).s()
    result = chord([part], echo.s()).delay()
    testing.drain(raise_errors=False)
    with pytest.raises((ChordError, ZeroDivisionError)):
        result.get(timeout=PATIENCE)
    assert "ZeroDivisionError" in repr(result.result)


@pytest.mark.usefixtures("backend")
def test_with_a_backend_ignore_result_forget_and_children(app_with_db, task, echo):
    ignored = echo.apply_async(["value-1"], ignore_result=True)
    parent = task(name="parent")(lambda: echo.delay("x" * 300_000).id).delay()
    testing.drain()
    assert [(each.id, len(each.get())) for each in parent.children] == [(parent.get(), 300_000)]
    parent.forget()
    assert parent.state == app_with_db.AsyncResult(parent.id).state == "PENDING"
    assert (ignored.result, "value-1" in everything_stored()) == (None, False)


@pytest.mark.usefixtures("backend")
def test_an_atomic_task_commits_once_and_only_then_tells_the_backend(app_with_db, task):
    @task(sekali={"atomic": True})
    def create(name):
        return Group.objects.create(name=name).name

    depths, store = [], app_with_db.backend.store_result

    def store_result(*args, **options):
        depths.append(len(connection.atomic_blocks))
        return store(*args, **options)

    result = create.delay("once")
    with mock.patch.object(app_with_db.backend, "store_result", store_result):
        testing.drain(crash=True)
    assert set(depths) == {len(connection.atomic_blocks)}
    assert (app_with_db.AsyncResult(result.id).result, Group.objects.count()) == ("once", 1)


@pytest.mark.usefixtures("backend")
@pytest.mark.parametrize("ending", ["revoked", "expired", "lost"])
def test_the_backend_learns_of_endings_that_no_tracer_saw(task, echo, settings, ending):
    """Until the dispatcher has announced them, the backend is the negative control."""
    told = []
    errback = task(name="errback")(lambda id: told.append(id))  # noqa: PLW0108
    expires = -1 if ending == "expired" else None
    result = echo.apply_async([1], expires=expires, link_error=errback.s())
    if ending == "revoked":
        result.revoke()
    elif ending == "lost":
        settings.SEKALI_MAX_LOSSES = 1
        assert claims.claim(Operation.objects.get().pk, "celery:echo", claimed_by="p#1", fifo=False)
        rescue.rescue_claims_of("p")
    testing.drain()
    result = echo.app.AsyncResult(result.id)
    assert result.state == "PENDING"
    for _ in range(2):
        announce()
        testing.drain()
    with pytest.raises(WorkerLostError if ending == "lost" else TaskRevokedError):
        result.get(timeout=30)
    assert told == ([result.id] if ending == "lost" else [])


def test_link_error_after_a_lost_worker_has_the_context_of_the_call(task, echo, settings):
    settings.SEKALI_MIDDLEWARE, settings.SEKALI_MAX_LOSSES = ["operations.middleware.Locale"], 1
    languages = []
    errback = task(name="errback")(lambda _id: languages.append(translation.get_language()))
    with translation.override("de"):
        echo.apply_async([1], link_error=errback.s())
    assert claims.claim(Operation.objects.get().pk, "celery:echo", claimed_by="p#1", fifo=False)
    rescue.rescue_claims_of("p")
    announce()
    testing.drain()
    assert languages == ["de"]


@pytest.mark.parametrize("first_id", [None, "chosen"])
def test_debounced_calls_share_the_id_and_the_result(task, first_id):
    options = {"unique": "{key}", "debounce": timedelta(hours=1)}
    latest = task(name="latest", sekali=options)(lambda key, value: [key, value])
    first, second = latest.apply_async(["a", 1], task_id=first_id), latest.delay("a", 2)
    assert second.id == first.id
    Operation.objects.update(not_before=Now(), due_at=Now(), asleep=False)
    testing.drain()
    assert first.get(timeout=5) == second.get(timeout=5) == ["a", 2]


def test_unique_joins_only_calls_with_the_same_follow_ups(task):
    ran = []
    index = task(name="index", sekali={"unique": "{key}"})(lambda key: ran.append(key))  # noqa: PLW0108
    notify = task(name="notify")(lambda who: ran.append(who))  # noqa: PLW0108
    index.delay("a")
    (index.si("a") | notify.si("chained")).delay()
    for _ in range(2):
        index.apply_async(["a"], link=notify.si("linked"))
    testing.drain()
    assert sorted(ran) == ["a", "a", "a", "chained", "linked"]


def test_a_chain_that_ends_in_a_unique_task_gets_its_result(task, echo):
    index = task(name="index", sekali={"unique": "{key}"})(lambda key: key)
    index.apply_async(["a"], countdown=3600)
    result = (echo.s("a") | index.s()).delay()
    testing.drain()
    assert result.get(timeout=5) == "a"


def test_a_unique_task_that_several_calls_have_as_link_error_runs_once(task):
    """Celery sends it in a group, for whose result nobody waits."""
    broken = task(name="broken")(lambda: 1 / 0)
    alert = task(name="alert", sekali={"unique": "all"})(lambda: None)
    for _ in range(2):
        broken.apply_async(link_error=alert.si().set(countdown=3600))
    testing.drain(raise_errors=False)
    assert Operation.objects.filter(kind="celery:alert").count() == 1


def test_a_call_with_a_link_runs_again_beside_a_plain_one(task, echo):
    index = task(name="index", sekali={"unique": "{key}"})(lambda key: key)
    revoked = index.apply_async(["a"], link=echo.s())
    revoked.revoke()
    index.delay("a")
    run_again(UUID(revoked.id), Author("test"), "test", force=True)
    testing.drain()
    assert Operation.objects.get(kind="celery:echo").state == "done"


def test_a_failure_is_reported_once(task, caplog):
    told = []
    errback = task(name="errback")(lambda id: told.append(id))  # noqa: PLW0108
    task(name="broken")(lambda: 1 / 0).apply_async(link_error=errback.s())
    with caplog.at_level(logging.ERROR):
        testing.drain(raise_errors=False)
    announce()
    testing.drain()
    assert (len(told), [each.name for each in caplog.records]) == (1, ["celery.app.trace"])


def test_expires_ends_retries(task):
    @task(bind=True, max_retries=None)
    def poll(self):
        raise self.retry(countdown=1)

    result = poll.apply_async(expires=600)
    testing.drain(once=True)
    assert result.state == "RETRY"
    with mock.patch.object(tracing, "datetime") as clock:
        clock.now.return_value = datetime.now(UTC) + timedelta(seconds=601)
        testing.drain(skip_waits=True)
    assert result.state == "REVOKED"


def test_a_call_in_an_async_handler_is_part_of_its_transaction(echo):
    runs = []

    @operation("t.async", autoretry_for=[OSError])
    async def handler():
        runs.append(echo.delay(1))
        if len(runs) == 1:
            raise OSError

    handler.enqueue()
    testing.drain(skip_waits=True)
    assert [each.state for each in runs] == ["PENDING", "SUCCESS"]


def test_delay_does_not_wait_for_the_step_of_another_coroutine(durable_app, database):
    """That step holds the attempt's thread until the loop, which ``delay()`` blocks, goes on."""
    echo = declare(durable_app, lambda value: value, name="echo")

    @operation("t.gathering", atomic=False)
    async def handler(claim):
        has_begun, is_sent = asyncio.Event(), asyncio.Event()

        async def wait():
            has_begun.set()
            await is_sent.wait()

        async def send():
            await has_begun.wait()
            try:
                echo.delay(1)
            finally:
                is_sent.set()

        await asyncio.gather(claim.astep("wait", wait), send())

    handle = handler.enqueue()
    testing.drain()
    assert Operation.objects.get(pk=handle.id).history.get().outcome == "done"
    assert Operation.objects.get(kind="celery:echo").state == "done"


def test_a_task_with_its_own_strategy_is_left_to_celery(task):
    batches = task(name="batches", Strategy="celery_batches:Batches.Strategy")(lambda _calls: None)
    batches.delay(1)
    described = differences.describe(batches)
    assert (Operation.objects.count(), described["durable"]) == (0, False)
    assert "own strategy" in described["differences"][0]


def test_sekali_tasks_names_a_base_class_that_takes_a_lock(app_with_db, task):
    class Once(app_with_db.Task):
        def apply_async(self, *args, **options):
            self.acquire_lock()
            return super().apply_async(*args, **options)

    lines = differences.describe(task(name="once", base=Once)(lambda: None))["differences"]
    assert any("Once has its own way of calling it. If that takes a lock" in each for each in lines)


def test_a_row_without_sekalis_notes_runs(task):
    add = task(name="add", bind=True)(lambda self, x, y: [x + y, self.request.headers["own"]])
    route, id = {"exchange": "", "routing_key": "celery", "priority": None}, uuid7()
    request = {"id": str(id), "task": "add", "retries": 0, "own": 1, "delivery_info": route}
    enqueuer = Enqueuer(declaration.kind_of(add), {"id": id})
    enqueuer.enqueue(args=[1], kwargs={"y": 2}, celery=request)
    testing.drain()
    assert add.AsyncResult(str(id)).get() == [3, 1]


def test_waiting_calls_are_listed_and_cancelled(task, echo):
    spared = task(name="other")(lambda: None).apply_async(countdown=60)
    first, second = echo.delay(1), echo.apply_async([2], task_id="my id", countdown=60)
    listed = json.loads(command("calls", "list", "ec*", "--json"))
    assert [(each["task"], each["id"]) for each in listed] == [
        ("echo", first.id),
        ("echo", "my id"),
    ]
    assert command("calls", "list", "--limit=1").endswith("Waiting calls: 3.\n")
    for arguments, problem in ([], "Name the calls"), (["typo"], "No such call"):
        with pytest.raises(CommandError, match=problem):
            command("calls", "bulk-cancel", *arguments, "--reason=test")
    assert command("calls", "bulk-cancel", "--id=my id", "--reason=test") == "Cancelled calls: 1.\n"
    assert [each.state for each in (first, second, spared)] == ["PENDING", "REVOKED", "PENDING"]


def test_a_cancelled_call_runs_again_under_a_new_task_id(echo):
    expired = echo.apply_async([1], expires=-1)
    testing.drain()
    new = run_again(Operation.objects.get().pk, Author("test"), "test")
    testing.drain()
    assert (expired.state, echo.AsyncResult(str(new)).get()) == ("REVOKED", 1)


def test_a_failed_call_runs_again_with_its_retries_and_without_its_key(task):
    stock = []

    @task(
        bind=True,
        throws=(IndexError,),
        sekali={"resource": "shelf:{shelf}", "keep_arguments": True},
    )
    def take(self, shelf):
        if not self.request.retries:
            raise self.retry(countdown=0)
        return stock.pop()

    failed = take.apply_async([7], key="k", task_id="own id")
    testing.drain(skip_waits=True)
    stock.append("book")
    new = run_again(Operation.objects.get().pk, Author("test"), "test")
    testing.drain(skip_waits=True)
    assert (failed.state, take.AsyncResult(str(new)).get()) == ("FAILURE", "book")
    assert Operation.objects.values_list("resource", "attempts").get(pk=new) == ("shelf:7", 2)


@pytest.mark.parametrize(("last", "category"), [(OSError, "dependency"), (KeyError, "bug")])
def test_a_task_that_runs_out_of_retries_is_no_bug(app_with_db, last, category):
    def fetch(task):
        raise last if task.request.retries else OSError

    declare(app_with_db, fetch, bind=True, autoretry_for=[OSError], max_retries=1).delay()
    testing.drain(skip_waits=True, raise_errors=False)
    assert DeadLetter.objects.get().category == category


def test_a_test_can_list_the_waiting_calls_of_a_task(app_with_db):
    remind = declare(app_with_db, lambda who, at: f"{who} {at}")
    assert testing.enqueued(remind) == []
    remind.delay("ada", at=(noon := datetime(2026, 1, 1, 12, tzinfo=UTC)))
    calls = [{"args": ["ada"], "kwargs": {"at": noon}}]
    assert testing.enqueued(remind) == testing.enqueued(remind.name) == calls
    testing.drain()
    assert testing.enqueued(remind) == []
