"""A handler is ordinary Django code, and starts clean."""

import asyncio
import contextvars
import decimal
import time
from contextlib import suppress
from urllib.parse import urlsplit

import psycopg
import pytest
from django.db import DatabaseError, close_old_connections, connection, connections, transaction
from django.db.backends.signals import connection_created
from django.utils import timezone, translation
from psycopg import IsolationLevel

from operations import Refused, operation
from operations.engine.attempts.session import Session
from tests.lab.scripted.models import Counter
from tests.lab.waiting import wait_until
from tests.operations.running.attempts.running import (
    attempt,
    elsewhere,
    failures,
    sql,
    write,
    written,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]

TENANT = contextvars.ContextVar("tenant", default="")


def make_a_mess():
    sql(
        "CREATE TEMP TABLE mess (a int); SET TIME ZONE 'Asia/Tokyo'; SET lock_timeout = 0;"
        "SET app.tenant = '7'; SELECT pg_advisory_lock(7); LISTEN mess; SET search_path = ''"
    )
    translation.activate("de")
    timezone.activate("Asia/Tokyo")
    decimal.getcontext().prec = 2
    TENANT.set("7")


def look_around():
    return [
        *(sql(f"SHOW {name}") for name in ("timezone", "lock_timeout", "search_path")),
        sql("SELECT current_setting('app.tenant', true)") or "",
        sql("SELECT to_regclass('mess')"),
        sql("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND objid = 7"),
        sql("SELECT count(*) FROM pg_listening_channels()"),
        sql("SELECT pg_backend_pid()"),
        translation.get_language(),
        timezone.get_current_timezone_name(),
        decimal.getcontext().prec,
        TENANT.get(),
    ]


@pytest.mark.parametrize("atomic", [True, False])
def test_nothing_leaks_into_the_next_attempt_on_the_same_connection(as_worker, atomic):
    @operation("t.messy", atomic=atomic)
    def messy(how: str):
        transaction.on_commit(make_a_mess) if how == "hook" else make_a_mess()
        if how == "refuse":
            raise Refused("no")

    look = operation("t.look")(look_around)
    as_worker()
    clean = attempt(look.enqueue()).result
    assert clean[:2] == ["UTC", "5s"]
    for how, state in [("return", "done"), ("hook", "done"), ("refuse", "failed")]:
        assert attempt(messy.enqueue(how)).state == state, failures()
        assert attempt(look.enqueue()).result == clean


def test_a_handler_that_commits_by_hand_leaks_nothing(as_worker):
    """At the fence it looks like one that made no query."""

    @operation("t.messy")
    def messy():
        make_a_mess()
        sql("COMMIT")

    look = operation("t.look")(look_around)
    as_worker()
    clean = attempt(look.enqueue()).result
    assert attempt(messy.enqueue()).state == "done", failures()
    assert attempt(look.enqueue()).result == clean


def test_a_handler_without_queries_is_retried_when_its_session_dies(as_worker):
    @operation("t.cut_off")
    def cut_off():
        pid = connection.connection.info.backend_pid
        elsewhere(lambda: sql(f"SELECT pg_terminate_backend({pid}, 60000)"))

    as_worker()
    assert attempt(cut_off.enqueue()).state == "pending"
    assert sql("SELECT category FROM operations_attempt") == "dependency"


def test_a_failure_to_set_settings_aside_reports_its_cause(as_worker, monkeypatch):
    monkeypatch.setattr("operations.engine.attempts.session.settling", lambda _: "SELECT 1 / 0;")
    setter = operation("t.set")(lambda: sql("SET work_mem = 999"))
    as_worker()
    assert attempt(setter.enqueue()).state == "pending"
    assert "division by zero" in sql("SELECT message FROM operations_attempt")


def test_a_worker_sets_its_own_limits_and_leaves_the_planner_alone(as_worker):
    @operation("t.long", time_limit=1200)
    def show():
        names = ("statement_timeout", "idle_in_transaction_session_timeout", "enable_seqscan")
        return [sql(f"SHOW {name}") for name in (*names, "plan_cache_mode", "work_mem")]

    as_worker(options="-c work_mem=7MB", server_side_binding=True)
    assert attempt(show.enqueue()).result == ["20min", "15s", "on", "auto", "7MB"]
    assert connection.connection.info.get_parameters()["keepalives_idle"] == "10"


def test_a_worker_connects_although_psycopg_prepares_every_statement(as_worker):
    work = operation("t.prepared")(lambda: sql("SELECT 1"))
    as_worker(server_side_binding=True, prepare_threshold=0)
    assert attempt(work.enqueue()).result == 1


def test_what_the_project_sets_on_each_connection_survives_the_reset(as_worker, request):
    def on_connect(**_):
        sql("SET work_mem = '7MB'; SET app.region = 'it''s 100%'")

    @operation("t.show")
    def show():
        seen = [sql("SHOW work_mem"), sql("SHOW app.region")]
        sql("SET work_mem = '8MB'; SET app.region = 'other'")
        return seen

    connection_created.connect(on_connect)
    request.addfinalizer(lambda: connection_created.disconnect(on_connect))
    as_worker()
    assert [attempt(show.enqueue()).result for _ in range(2)] == [["7MB", "it's 100%"]] * 2


def test_a_dispatcher_uses_neither_the_pool_nor_the_isolation_of_the_project(as_worker):
    as_worker("dispatcher", pool=True, isolation_level=IsolationLevel.SERIALIZABLE)
    with transaction.atomic():
        assert sql("SHOW transaction_isolation") == "read committed"
    assert (connection.pool, sql("SHOW statement_timeout")) == (None, "30s")


def test_behind_a_pooler_nothing_reaches_its_other_clients(as_worker, pooler):
    @operation("t.messy")
    def messy():
        limit = sql("SHOW lock_timeout")
        make_a_mess()
        return limit

    connection.settings_dict["PORT"] = urlsplit(pooler(1).url).port
    as_worker()
    clean = look_around()
    assert clean[1] == "0"
    assert attempt(messy.enqueue()).result == "5s", failures()
    assert look_around() == clean


@pytest.mark.parametrize("atomic", [True, False])
def test_behind_a_pooler_only_the_projects_own_settings_are_restored(
    as_worker, pooler, request, atomic
):
    def on_connect(**_):
        sql("SET app.region = 'it''s 100%'")

    @operation("t.look", atomic=atomic)
    def look():
        names = ("work_mem", "transaction_isolation", "app.region", "timezone")
        seen = [sql(f"SHOW {name}") for name in names]
        sql("SET app.region = 'other'; SET TIME ZONE 'Asia/Tokyo'")
        return seen

    url = pooler(1).url
    connection_created.connect(on_connect)
    request.addfinalizer(lambda: connection_created.disconnect(on_connect))
    with psycopg.connect(url, autocommit=True) as other:
        (default,) = other.execute("SHOW work_mem").fetchone()
        other.execute("SET work_mem = '77MB'; SET default_transaction_isolation = 'serializable'")
        connection.settings_dict["PORT"] = urlsplit(url).port
        as_worker()
        assert sql("SHOW work_mem") == "77MB"
        other.execute("RESET work_mem; RESET default_transaction_isolation")
        for _ in range(2):
            seen = attempt(look.enqueue()).result
            assert seen == [default, "read committed", "it's 100%", "UTC"], failures()
        left = other.execute(
            "SELECT name FROM pg_settings WHERE source = 'session' AND setting <> reset_val"
        ).fetchall()
    assert {name for (name,) in left} <= {"TimeZone", "application_name", "client_encoding"}


@pytest.mark.parametrize("atomic", [True, False])
def test_a_handler_may_close_old_connections(as_worker, atomic):
    @operation("t.tidy", atomic=atomic)
    def tidy(claim):
        write(claim, "before")
        close_old_connections()
        write(claim, "after")

    as_worker()
    assert (attempt(tidy.enqueue()).state, written()) == ("done", ["before", "after"])
    assert not {"close", "close_if_unusable_or_obsolete"} & vars(connections["default"]).keys()


def test_closing_the_connection_is_no_outage_and_the_error_names_the_remedy(as_worker):
    def close(claim):
        write(claim)
        connections.close_all()

    atomic, plain = operation("t.atomic")(close), operation("t.plain", atomic=False)(close)
    as_worker()
    assert (attempt(atomic.enqueue()).state, written()) == ("pending", [])
    assert sql("SELECT category FROM operations_attempt") == "bug"
    assert "atomic=False" in failures()[0][1]
    assert (attempt(plain.enqueue()).state, written()) == ("done", ["x"])


@pytest.mark.parametrize("guarded", [True, False])
def test_a_live_handler_may_wait_longer_than_the_idle_limit(
    as_worker, settings, monkeypatch, guarded
):
    @operation("t.patient")
    def patient(claim):
        write(claim)
        time.sleep(limit * 1.2)

    limit = settings.SEKALI_DATABASE_IDLE_IN_TRANSACTION_TIMEOUT = 3 if guarded else 0.5
    if not guarded:
        monkeypatch.setattr(Session, "keep_alive", lambda _: None)
    as_worker()
    state = attempt(patient.enqueue()).state
    assert (state, written()) == (("done", ["x"]) if guarded else ("pending", []))


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"isolation_level": IsolationLevel.REPEATABLE_READ},
        {"options": r"-c default_transaction_isolation=repeatable\ read"},
    ],
)
def test_a_handler_at_repeatable_read_settles_after_heartbeats(as_worker, settings, options):
    def last_beat():
        return elsewhere(lambda: sql("SELECT max(expires_at) FROM operations_heartbeat"))

    @operation("t.strict")
    def strict(claim):
        if not options:
            sql("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        write(claim)
        claim.progress(1, 2)
        first = wait_until(last_beat)
        wait_until(lambda: last_beat() > first)
        return sql("SHOW transaction_isolation")

    settings.SEKALI_CLAIM_TTL = 0.3
    as_worker(**options)
    ended = attempt(strict.enqueue())
    assert (ended.result, ended.progress["done"]) == ("repeatable read", 1), failures()


@pytest.mark.parametrize("commits", [True, False])
def test_pipelines_and_wrappers_are_part_of_the_transaction(as_worker, commits):
    seen = []

    def watch(execute, statement, *rest):
        seen.append(statement)
        return execute(statement, *rest)

    @operation("t.raw")
    def raw():
        with connection.connection.pipeline():
            connection.connection.execute("INSERT INTO scripted_counter VALUES (1, 'a', 1)")
        with connection.execute_wrapper(watch):
            sql("SELECT 1")
        if not commits:
            raise Refused("no")

    as_worker()
    attempt(raw.enqueue())
    assert (seen, sql("SELECT count(*) FROM scripted_counter")) == (["SELECT 1"], commits)


def test_a_return_means_done_even_if_the_connection_died_meanwhile(as_worker):
    @operation("t.mail", atomic=False)
    def mail():
        backend = sql("SELECT pg_backend_pid()")
        elsewhere(lambda: sql(f"SELECT pg_terminate_backend({backend}, 60000)"))
        return "sent"

    as_worker()
    ended = attempt(mail.enqueue())
    assert (ended.state, ended.result, ended.attempts) == ("done", "sent", 1)


def test_a_dry_run_is_done_but_a_hidden_database_error_is_not(as_worker):
    @operation("t.dry")
    def dry(claim, hide: bool):
        write(claim)
        with suppress(DatabaseError):
            write(claim, None) if hide else transaction.set_rollback(True)
        return "checked"

    as_worker()
    assert attempt(dry.enqueue(hide=False)).result == "checked"
    assert attempt(dry.enqueue(hide=True)).state == "pending"
    assert written() == []


def save_in_batches(row):
    """Django marks the transaction for rollback only if there are several batches."""
    Counter.objects.bulk_create([row, row], batch_size=1)


@pytest.mark.parametrize("before", ["nothing", "write", "dry savepoint"])
@pytest.mark.parametrize("save", [Counter.save, save_in_batches])
def test_a_hidden_error_that_never_reached_the_database_is_no_dry_run(as_worker, before, save):
    @operation("t.import")
    def import_rows(claim):
        if before != "nothing":
            with transaction.atomic():
                write(claim)
                transaction.set_rollback(before == "dry savepoint")
        with suppress(ValueError):
            save(Counter(name="a", value="not a number"))

    as_worker()
    assert (attempt(import_rows.enqueue()).state, written()) == ("pending", [])
    assert failures()[0][0] == "TransactionManagementError"


def test_a_lazy_result_is_read_inside_the_transaction(as_worker):
    @operation("t.lazy")
    def lazy(claim, labels: str):
        return (write(claim, str(int(label))) for label in labels)

    as_worker()
    assert attempt(lazy.enqueue("12x")).state != "done"
    assert attempt(lazy.enqueue("34")).result == written() == ["3", "4"]


@pytest.mark.parametrize("dry", [True, False])
def test_without_a_query_hooks_still_follow_the_commit(as_worker, dry):
    seen = []

    @operation("t.hook")
    def hook():
        transaction.on_commit(lambda: seen.append(sql("SELECT state FROM operations_operation")))
        transaction.set_rollback(dry)
        return "checked"

    as_worker()
    assert (attempt(hook.enqueue()).result, seen) == ("checked", [] if dry else ["done"])


@pytest.mark.parametrize("options", [{}, {"application_name": "shop"}])
def test_a_dispatcher_has_its_own_name_or_the_projects(as_worker, options):
    as_worker("dispatcher", **options)
    assert sql("SHOW application_name") == options.get("application_name", "sekali-dispatcher")


@pytest.mark.parametrize("error", [asyncio.CancelledError, GeneratorExit, SystemExit])
def test_a_base_exception_is_reported_as_itself(as_worker, error):
    @operation("t.raises")
    def raises():
        raise error("why")

    assert attempt(raises.enqueue()).losses == 0
    assert failures() == [(error.__name__, "why")]
