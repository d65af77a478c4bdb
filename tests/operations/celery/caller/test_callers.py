"""A caller is no worse off than with plain Celery, whatever state its connection is in."""

import multiprocessing
import re
import sys
import uuid
from contextlib import contextmanager, nullcontext
from datetime import UTC, datetime, timedelta
from unittest import mock

import pytest
from amqp.exceptions import PreconditionFailed
from celery import group, signals
from celery.contrib.django.task import DjangoTask
from celery.exceptions import SoftTimeLimitExceeded
from django.core.management import call_command
from django.db import DataError, connection, connections, transaction
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext
from kombu import Producer, Queue
from kombu.common import Broadcast
from kombu.exceptions import OperationalError
from rest_framework.test import APIClient

from locks.leases import side_thread
from operations import DatabaseUnavailable, Handle, NotAccepting, operation, testing
from operations.celery import make_durable
from operations.celery.caller import database as caller_database
from operations.celery.caller import groups, inserting, left_out
from operations.celery.dispatcher import dispatching
from operations.celery.tasks import discovery as task_discovery
from operations.formats import task_ids
from operations.models import IdempotencyRecord, Operation
from operations.store.controls import kind_controls
from operations.store.database import deadline
from sekali import discovery
from tests.lab.accepting import operator
from tests.lab.connecting import connected_with
from tests.lab.durable.callers import app, echo, either, proxy, sent, sql
from tests.lab.durable.echo_app import declare, take
from tests.lab.waiting import PATIENCE, wait_until

__all__ = ["app", "echo", "either", "proxy"]

pytestmark = pytest.mark.slow


def assert_delivered(task, values):
    assert sent(task.app) == values
    assert Operation.objects.count() == (len(values) if task.sekali else 0)


@pytest.mark.parametrize("age", [0, None])
@pytest.mark.parametrize("block", [transaction.atomic, nullcontext])
def test_calls_survive_a_reset_of_the_session(echo, block, age):
    @operation("after_reset")
    def job() -> None: ...

    with connected_with(CONN_MAX_AGE=age):
        for _ in range(3):
            with block():
                echo.delay()
                job.enqueue()
            sql("DISCARD ALL")
    assert Operation.objects.count() == 6


@pytest.mark.parametrize(
    "statement", ["SET TRANSACTION READ ONLY", "SET LOCAL search_path = pg_catalog"]
)
def test_a_call_in_a_transaction_that_cannot_store_it(either, statement):
    with transaction.atomic():
        sql(statement)
        either.delay(1)
        either.delay_on_commit(2)
        assert (sent(either.app), sql("SELECT 1")) == ([1], (1,))
    assert sent(either.app) == [2]
    assert Operation.objects.count() == (2 if either.sekali else 0)


@pytest.mark.parametrize("age", [0, None])
@pytest.mark.parametrize(
    ("name", "value"), [("default_transaction_read_only", "on"), ("search_path", "pg_catalog")]
)
def test_a_session_that_cannot_store_a_call_stays_as_it_is(either, name, value, age):
    with connected_with(CONN_MAX_AGE=age):
        sql(f"SET {name} = {value}")
        either.delay(1)
        assert sql(f"SHOW {name}") == (value,)
    assert_delivered(either, [1])


def test_a_call_in_the_middle_of_a_copy(either):
    with connection.cursor() as cursor, cursor.copy("COPY (VALUES (1), (2)) TO STDOUT") as copy:
        for (value,) in copy.rows():
            either.delay(value)
    assert_delivered(either, ["1", "2"])


def test_a_call_after_a_failed_query_does_not_hide_its_error(either, caplog):
    def view():
        try:
            sql("SELECT 1 / 0")
        finally:
            either.delay(1)

    with pytest.raises(DataError), transaction.atomic():
        view()
    assert ("task_rolled_back" in caplog.text) == either.sekali


def in_forks(function):
    context = multiprocessing.get_context("fork")
    children = [context.Process(target=function, args=[number]) for number in range(3)]
    for child in children:
        child.start()
    for child in children:
        child.join(PATIENCE)
        child.kill()
    assert [child.exitcode for child in children] == [0, 0, 0]


@pytest.mark.parametrize("options", [{}, {"pool": {"min_size": 1}}], ids=["direct", "pool"])
def test_forks_leave_the_connection_of_their_parent_alone(either, options):
    @operation("forked")
    def forked(number: int) -> None: ...

    with connected_with(OPTIONS=options, CONN_MAX_AGE=0), transaction.atomic():
        in_forks(lambda number: (either.delay(number), forked.enqueue(number)))
        assert sql("SELECT pg_current_xact_id_if_assigned()") == (None,)
    assert sorted(sent(either.app)) == [0, 1, 2]
    assert Operation.objects.count() == (6 if either.sekali else 3)


@pytest.mark.parametrize(
    "call", [lambda task: task.delay_on_commit(1), lambda task: task.apply_async_on_commit([1])]
)
def test_a_call_on_commit_survives_a_caller_that_dies_after_its_commit(either, call):
    with transaction.atomic():
        call(either)
        transaction.set_rollback(True)
    with pytest.raises(SystemExit), transaction.atomic():
        transaction.on_commit(sys.exit)
        assert call(either) is None
    assert sent(either.app) == []
    assert Operation.objects.count() == (1 if either.sekali else 0)


def test_a_call_on_commit_does_nothing_that_a_rollback_leaves_behind(app, echo):
    locks = []

    class Once(DjangoTask):
        def apply_async(self, *args, **options):
            locks.append(self.name)
            return super().apply_async(*args, **options)

    app.conf.task_queues = [Queue("celery"), Broadcast("everyone")]
    with mock.patch.object(Producer, "publish") as publish:
        with transaction.atomic():
            declare(app, "once", base=Once).delay_on_commit()
            echo.apply_async_on_commit(queue="everyone")
            assert (locks, publish.call_count) == ([], 0)
        assert (locks, publish.call_count) == (["once"], 2)


@pytest.mark.parametrize("way", ["Task.apply_async", "Task.delay", "Celery.send_task"])
def test_a_mock_is_not_called_before_the_commit(either, way):
    with mock.patch(f"celery.{way}", autospec=True) as send:
        with transaction.atomic():
            either.delay_on_commit(1)
            send.assert_not_called()
        send.assert_called_once()


@pytest.fixture
def beside_the_shop(settings):
    """The shop's own application isn't durable in these tests, which the checks would report."""
    settings.SILENCED_SYSTEM_CHECKS = ["operations.E063"]


def test_options_that_need_a_stored_call_are_not_ignored_silently(app, capsys, beside_the_shop):
    declare(app, "charge", sekali={"atomic": True, "keep_arguments": True})
    declare(app, "mail", sekali={"keep_arguments": True})
    for only, count in ((["*"], 0), ([], 1), (["mail"], 1)):
        make_durable(app, only=only)
        call_command("check", tag=["compatibility"])
        call_command("sekali", "tasks", "describe")
        listed, warned = capsys.readouterr()
        for text in (listed, warned):
            # Every application also has the shop's shared tasks.
            own = re.sub(r".*\b(inventory|purchases)\..*(\n  - .*)*", "", text)
            assert re.findall(r"have no effect: ([\w, ]+)", own) == ["atomic"] * count


def test_task_ids_are_random(either):
    ids = [either.delay().id for _ in range(10)]
    assert len({id[:8] for id in ids}) == 10
    assert {uuid.UUID(id).version for id in ids} == {4}


def test_a_task_id_finds_its_call(echo):
    result = echo.delay(1)
    assert Operation.objects.get(pk=result.id).pk.version == 7
    assert Handle(uuid.UUID(result.id)).state == "pending"
    assert task_ids.resolved(other := uuid.uuid4()) == other
    testing.drain()
    assert echo.AsyncResult(result.id).get() == [1]


def test_a_task_id_may_be_a_uuid(app, echo):
    runs, revoked = uuid.uuid4(), uuid.uuid4()
    results = [echo.apply_async([1], task_id=id) for id in (runs, revoked)]
    app.control.revoke(revoked)
    testing.drain()
    assert [result.state for result in results] == ["SUCCESS", "REVOKED"]
    assert app.AsyncResult(runs).get() == [1]


def test_the_delayed_call_of_a_renamed_task_is_sent(app, echo):
    echo.apply_async([1], countdown=600)
    Operation.objects.update(kind="celery:old", not_before=Now(), due_at=Now(), asleep=False)
    dispatching.step()
    assert sent(app) == []
    app.tasks["old"] = echo
    discovery.finish()
    dispatching.step()
    assert sent(app) == [1]
    testing.drain()
    assert Operation.objects.get().state == "done"


def test_a_web_process_finds_tasks_without_the_hooks_of_a_worker(app, admin_client):
    hooks, packages = [], mock.Mock(return_value=[])

    def prepare_worker(**_):
        hooks.append(True)

    signals.import_modules.connect(prepare_worker, sender=app)
    app.autodiscover_tasks(packages)
    app.send_task("of.another.project")
    assert admin_client.get("/admin/operations/operation/").status_code == 200
    assert (hooks, packages.call_count) == ([], 2)
    task_discovery.all_tasks(app)
    assert hooks == [True]


@pytest.mark.parametrize(("only", "searches"), [(None, 0), ([], 0), (["shop.*"], 1)])
@pytest.mark.usefixtures("beside_the_shop")
def test_the_checks_search_for_tasks_once_and_only_for_a_pattern(app, only, searches):
    make_durable(app, only=only)
    app.autodiscover_tasks(packages := mock.Mock(return_value=[]))
    call_command("check", tag=["compatibility"])
    assert packages.call_count == searches


def test_a_pattern_that_matches_nothing_is_named_with_the_nearest_task(app):
    make_durable(app, only=["billing.*", "xyz"], exclude=["biling.*", "*.chrage"])
    declare(app, "billing.tasks.charge")
    assert task_discovery.unmatched_patterns(app, app.tasks) == [
        ("only", "xyz", ""),
        ("exclude", "biling.*", "billing.tasks.charge"),
        ("exclude", "*.chrage", "billing.tasks.charge"),
    ]


@pytest.mark.parametrize(
    ("allowed", "is_stored"), [("default", True), ("direct", True), (None, True), ("other", False)]
)
def test_a_router_that_sends_the_tables_elsewhere(app, echo, settings, allowed, is_stored):
    settings.DATABASE_ROUTERS = [
        mock.Mock(["allow_migrate"], allow_migrate=lambda db, *_, **__: db == allowed)
    ]
    aliases = {"direct": connection.settings_dict, "other": {"NAME": "other"}}
    with mock.patch.dict(connections.settings, aliases):
        assert ("'other'" not in left_out.why_without_store(app)) == is_stored
        echo.delay(1)
    assert (sent(app), Operation.objects.exists()) == ([1], is_stored)


@pytest.mark.parametrize("key", [None, "k"])
@pytest.mark.parametrize("hours", [-2, 2])
def test_times_count_by_the_clock_of_the_database(echo, key, hours):
    with transaction.atomic():
        sql(f"""
            CREATE FUNCTION statement_timestamp() RETURNS timestamptz
            RETURN pg_catalog.statement_timestamp() + interval '{hours} hours';
            SET LOCAL search_path = public, pg_catalog
        """)
        echo.apply_async([1], countdown=3600, expires=3 * 3600, key=key)
        row, hour = Operation.objects.get(), timedelta(hours=1)
        transaction.set_rollback(True)
    times = datetime.now(UTC), row.not_before, row.expires_at
    assert [round((each - row.created_at) / hour) for each in times] == [-hours, 1, 3]


@contextmanager
def refusing(value):
    publish = Producer.publish

    def refuse(producer, body, **options):
        if value in str(body):
            raise PreconditionFailed("message size is larger than max size", (60, 40))
        return publish(producer, body, **options)

    with mock.patch.multiple(Producer, publish=refuse, supports_batch_publish=False, create=True):
        yield


def test_a_permanent_refusal_raises_in_the_caller(either):
    with refusing("huge"):
        with pytest.raises(OperationalError, match="max size"):
            either.apply_async(["huge"], key="k" if either.sekali else None)
        with pytest.raises(OperationalError, match="max size"):
            group(either.s(1), either.s("huge"), either.s(3)).delay()
        either.delay(4)
    assert_delivered(either, [1, 4])
    assert not IdempotencyRecord.objects.exists()


def test_a_soft_time_limit_while_publishing_reaches_the_caller(either):
    limit = mock.patch.object(Producer, "publish", side_effect=SoftTimeLimitExceeded)
    with limit, pytest.raises(SoftTimeLimitExceeded):
        either.delay(1)


def test_a_refusal_after_the_commit_is_left_to_the_dispatcher(app, echo):
    with refusing("huge"), transaction.atomic():
        echo.delay("huge")
        echo.delay(2)
    assert sent(app) == [2]
    assert Operation.objects.get(sent_at=None).payload["args"] == ["huge"]


@pytest.mark.parametrize("members", [list, iter])
def test_a_group_is_stored_by_one_statement(app, echo, members, monkeypatch):
    monkeypatch.setattr(groups, "SLOW", PATIENCE)
    monkeypatch.setattr(groups, "LONGEST_HOLD", PATIENCE)
    with CaptureQueriesContext(connection) as queries:
        result = group(members(echo.s(number) for number in range(20))).delay()
    assert sum("* FROM operations_insert_calls" in query["sql"] for query in queries) == 1
    assert sent(app) == list(range(20))
    rows = Operation.objects.order_by("seq")
    assert [row.payload["celery"]["id"] for row in rows] == [each.id for each in result.results]


def test_a_group_obeys_the_control_of_its_kind(echo):
    echo.delay()
    kind_controls.change("celery:echo", operator(), "a test", max_running=5)
    group(echo.s(1), echo.s(2)).delay()
    kind_controls.change("celery:echo", operator(), "a test", accepting=False)
    with pytest.raises(NotAccepting):
        group(echo.s(1), echo.s(2)).delay()
    assert Operation.objects.count() == 3


def test_the_members_before_an_error_are_sent(either):
    with pytest.raises(Exception, match="not JSON serializable"):
        group(either.s(1), either.s(object())).delay()
    assert_delivered(either, [1])


def test_a_generator_may_wait_for_its_first_members(app, echo, monkeypatch):
    monkeypatch.setattr(groups, "LONGEST_HOLD", 0.01)

    def members():
        yield from (echo.s(1), echo.s(2))  # Celery reads one ahead
        wait_until(Operation.objects.exists)
        yield echo.s(3)

    group(members()).delay()
    dispatching.step()
    assert (sorted(sent(app)), Operation.objects.count()) == ([1, 2, 3], 3)


@pytest.mark.parametrize("can_timer_publish", [True, False])
def test_a_slow_generator_keeps_its_order(app, echo, monkeypatch, can_timer_publish):
    monkeypatch.setattr(groups, "LONGEST_HOLD", 0.01)
    monkeypatch.setattr(groups, "SLOW", PATIENCE)
    if not can_timer_publish:
        broken = mock.Mock(**{"publish.side_effect": OperationalError})
        monkeypatch.setattr(groups, "publishing", broken)
    early = []

    def members():
        yield from (echo.s(1), echo.s(2))  # Celery reads one ahead
        wait_until(Operation.objects.exists)
        if can_timer_publish:
            wait_until(lambda: early.extend(sent(app)) or early)
        yield echo.s(3)

    group(members()).delay()
    assert early + sent(app) == [1, 2, 3]


def test_a_group_that_follows_a_task_is_stored_whole_or_not_at_all(app, echo, monkeypatch):
    last = declare(app, "last")
    submit = inserting._submit

    def fail_for_the_last(call):
        if call.task.name == "last":
            raise ValueError("It cannot be stored.")
        submit(call)

    monkeypatch.setattr(inserting, "_submit", fail_for_the_last)
    (echo.s(1) | group(echo.s(), last.s())).delay()
    testing.drain(raise_errors=False)
    assert Operation.objects.filter(kind="celery:echo").count() == 1


def test_a_group_whose_response_is_lost_is_stored_once(app, echo, proxy):
    proxy.reset_after(b"* FROM operations_insert_calls")
    group(echo.s(1), echo.s(2)).delay()
    assert (sent(app), Operation.objects.count()) == ([1, 2], 2)


@pytest.mark.parametrize("is_connected", [True, False])
def test_callers_stop_trying_a_database_that_hangs(app, echo, proxy, monkeypatch, is_connected):
    first = echo.delay(0)
    take(app)
    if not is_connected:
        connection.close()
    monkeypatch.setattr(caller_database, "PATIENCE", 0.1)
    monkeypatch.setattr(caller_database, "PAUSE", PATIENCE)
    monkeypatch.setattr(deadline, "TO_CONNECT", 1)
    monkeypatch.setattr(deadline, "TO_RESPOND", 0.1)
    proxy.black_hole()
    # An INSERT that has gone into the open connection may have committed.
    with nullcontext() if is_connected else pytest.raises(DatabaseUnavailable):
        echo.delay(1)
    with mock.patch("psycopg.connect", side_effect=AssertionError("it tries again")):
        first.revoke()
        with pytest.raises(DatabaseUnavailable):
            group(echo.s(2), echo.s(3)).delay()
    assert ["unconfirmed" in each.headers["sekali"] for each in take(app)] == [True] * is_connected


def test_a_call_that_may_have_been_stored_says_so(app, echo, proxy, monkeypatch):
    monkeypatch.setattr(caller_database, "PAUSE", 0)
    insert = inserting.insert

    def without_response(*args, **options):
        proxy.drop_reply()
        with deadline.within(0.1):
            insert(*args, **options)

    with mock.patch.object(inserting, "insert", without_response):
        echo.delay(1)
    echo.delay(2)
    assert ["unconfirmed" in each.headers["sekali"] for each in take(app)] == [True, False]


@pytest.mark.new_database
@pytest.mark.parametrize("is_connected", [True, False])
def test_a_call_behind_a_pooler_without_a_server_is_not_in_doubt(
    app, echo, pooler, postgres, monkeypatch, is_connected
):
    """The pooler still lets its clients in. An unconfirmed call would run after all."""
    with connected_with(HOST="127.0.0.1", PORT=pooler(2).port, OPTIONS={}) as own:
        echo.delay(1)
        if not is_connected:
            own.close()
        postgres.kill()
        monkeypatch.setattr(caller_database, "PATIENCE", 0.5)
        monkeypatch.setattr(caller_database, "PAUSE", 0)
        for number in (2, 3):
            with pytest.raises(DatabaseUnavailable):
                echo.delay(number)
    assert sent(app) == [1]


@pytest.mark.new_database
def test_a_key_waits_for_the_transaction_that_holds_it(echo):
    def repeat():
        sql("SET lock_timeout = 0")
        return echo.apply_async([1], key="k")

    with transaction.atomic():
        first = echo.apply_async([1], key="k")
        second = side_thread.start(repeat)
        sql(f"SELECT pg_sleep({caller_database.PATIENCE + 1})")
    assert second.result(PATIENCE).id == first.id


@pytest.mark.new_database
def test_a_call_does_not_need_a_place_in_the_projects_pool(either):
    with connected_with(OPTIONS={"pool": {"min_size": 1}}, CONN_MAX_AGE=0) as own:
        own.pool.open()
        with own.pool.connection():
            either.delay(1)
    assert_delivered(either, [1])


def test_an_owner_follows_and_cancels_a_call_by_its_task_id(echo, admin_user):
    result, client = echo.apply_async([1], owner=admin_user), APIClient()
    client.force_authenticate(admin_user)
    assert client.get(f"/api/v1/operations/{result.id}").json()["state"] == "pending"
    assert client.post(f"/api/v1/operations/{result.id}/cancel").json()["state"] == "cancelled"
