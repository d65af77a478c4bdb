"""What middleware or a handler has set up in the database session lasts, or the attempt ends."""

from contextlib import contextmanager, nullcontext, suppress
from urllib.parse import urlsplit

import pytest
from django.contrib.auth.models import User
from django.db import DatabaseError, connection, transaction
from django.db.models import Count, F, Func, Max, Value
from django.db.models.functions import Cast, Coalesce, Lower, Now, TruncDay

from operations import operation, testing
from operations.engine.attempts.session import Session
from operations.running.attempts import session_changes
from operations.running.attempts.session_changes import Reach, reach_of
from operations.store.database import deadline
from tests.lab.proxy import Proxy
from tests.lab.scripted.models import Counter
from tests.lab.waiting import wait_until
from tests.operations.running.attempts.running import attempt, elsewhere, row, sql, write, written

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]

LOCKS = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND objid = 51"


class Running:
    statement = ""

    @contextmanager
    def around(self, _claim, _captured):
        sql(self.statement)
        yield


@pytest.fixture
def middleware(settings, monkeypatch):
    settings.SEKALI_MIDDLEWARE = [f"{__name__}.Running"]
    return lambda statement: monkeypatch.setattr(Running, "statement", statement)


def drop_connection():
    backend = connection.connection.info.backend_pid
    elsewhere(lambda: sql(f"SELECT pg_terminate_backend({backend}, 60000)"))


@pytest.mark.parametrize(
    ("statement", "reach"),
    [
        ("SELECT a FROM t WHERE b IN (1, 2) AND lower(c) = 'x' FOR UPDATE", Reach.NOT_AT_ALL),
        ("WITH n AS (INSERT INTO t (a) VALUES (now()) RETURNING a) TABLE n;", Reach.NOT_AT_ALL),
        ("SELECT * FROM unnest(%s::varchar(3)[]) AS given (name)", Reach.NOT_AT_ALL),
        ("SET LOCAL app.tenant = 1; SELECT 1", Reach.TRANSACTION),
        ("SELECT set_config('app.tenant', %s, true)", Reach.TRANSACTION),
        ("SELECT set_config('a.a', '1', false), set_config('a.b', '2', true)", Reach.SESSION),
        ("SELECT set_config('a.a', concat('1', true), false)", Reach.SESSION),
        ("SELECT set_tenant (1)", Reach.SESSION),
        ("SELECT set_tenant /* by id */ (1)", Reach.SESSION),
        ("SELECT -- also known as\n set_tenant(1)", Reach.SESSION),
        ("SELECT '--', set_tenant(1)", Reach.SESSION),
        ("SELECT a FROM t WHERE b = '--' /*task='export'*/", Reach.NOT_AT_ALL),
        ('SELECT "Tenants"."set"(1)', Reach.SESSION),
        ("SELECT tenants.lower('a')", Reach.SESSION),
        ("SELECT pg_catalog.pg_advisory_lock(1)", Reach.SESSION),
        ("SELECT 1; SET ROLE reader", Reach.SESSION),
        ("SELECT 1 INTO TEMP scratch", Reach.SESSION),
        ("CALL set_tenant(1)", Reach.SESSION),
        ("DO $$ BEGIN NULL; END $$", Reach.SESSION),
        ("anything new", Reach.SESSION),
    ],
)
def test_a_statement_counts_as_a_change_unless_it_is_known_to_be_none(db, statement, reach):
    Session().remember_settings()
    assert reach_of(statement) is reach


def test_the_orm_changes_no_session_unless_it_calls_a_function_that_may(db):
    Session().remember_settings()
    changes = session_changes.of(connection.connection)
    with transaction.atomic():
        Counter.objects.bulk_create([Counter(name="a"), Counter(name="b")], ignore_conflicts=True)
        Counter.objects.update_or_create(name="a", defaults={"value": F("value") + 1})
    Counter.objects.aggregate(Count("pk"), most=Coalesce(Max("value"), 0))
    list(User.objects.annotate(a=TruncDay(Now()), b=Lower("email"), c=Cast("pk", User.email.field)))
    Counter.objects.filter(name__iexact="b").delete()
    assert not changes.is_changed
    list(Counter.objects.annotate(lock=Func(Value(51), function="pg_advisory_unlock")))
    assert changes.has_state


@pytest.fixture
def read_catalogue(db, monkeypatch):
    """As a new process does. What it learns ends with the test."""

    def read():
        monkeypatch.setattr(session_changes, "_harmless", set())
        monkeypatch.setattr(session_changes, "_changing", set())
        monkeypatch.setattr(session_changes, "_remembered_reach", reach_of)
        Session().remember_settings()
        return session_changes.of(connection.connection)

    return read


def define(statements):
    with connection.cursor() as cursor:
        cursor.execute(statements)


BECOME = """
CREATE FUNCTION become() RETURNS text LANGUAGE sql AS $$ SELECT set_config('a.a', 'a', false) $$;
"""


@pytest.mark.parametrize(
    ("body", "has_state"),
    [
        ("PERFORM set_config('a.a', NEW.name, false)", True),
        ("PERFORM set_config('a.a', 'a', false), set_config('a.b', 'b', true)", True),
        ("-- who asks\n SET a.a = 1", True),
        ("EXECUTE 'SET a.a = 1'", True),
        ("PERFORM become()", True),
        ("PERFORM set_config('a.a', lower(NEW.name), true); SET LOCAL a.b = 1", False),
        ("UPDATE scripted_effect\n SET epoch = 1; PERFORM pg_advisory_xact_lock(1)", False),
    ],
)
def test_a_trigger_counts_if_it_may_change_the_session(read_catalogue, body, has_state):
    define(f"""{BECOME}
        CREATE FUNCTION fired() RETURNS trigger LANGUAGE plpgsql
        AS $$ BEGIN {body}; RETURN NEW; END $$;
        CREATE TRIGGER fired BEFORE INSERT ON scripted_counter FOR EACH ROW EXECUTE FUNCTION fired()
    """)
    changes = read_catalogue()
    Counter.objects.create(name="a")
    assert changes.has_state == has_state
    assert session_changes._changing <= {"scripted_counter"}


@pytest.mark.parametrize(
    ("column", "has_state"),
    [("set_config('a.a', 'a', false)", True), ("become()", True), ("lower('A')", False)],
)
def test_so_does_a_view(read_catalogue, column, has_state):
    define(f"{BECOME} CREATE VIEW inside AS SELECT {column}; CREATE VIEW outside AS TABLE inside")
    changes = read_catalogue()
    sql("SELECT * FROM outside")
    assert changes.has_state == has_state


@pytest.mark.parametrize("guarded", [True, False])
@pytest.mark.parametrize("then", ["step", "query", "swallowed query"])
def test_an_attempt_does_not_go_on_without_its_state(
    as_worker, middleware, monkeypatch, then, guarded
):
    calls, seen = [], []

    def call(key):
        calls.append(key)
        drop_connection()

    def look():
        seen.append(sql("SHOW search_path"))

    @operation("t.tenant", atomic=False, retry_backoff=0.01)
    def work(claim):
        claim.call("call", call)
        with suppress(Exception if then == "swallowed query" else ()):
            claim.step("look", look) if then == "step" else look()

    if not guarded:
        monkeypatch.setattr(Session, "check_state", lambda _: None)
        monkeypatch.setattr(Session, "reconnecting", lambda _: nullcontext())
    middleware("SET search_path = tenant, public")
    as_worker()
    handle = work.enqueue()
    if guarded:
        assert (attempt(handle).state, seen) == ("pending", [])
        assert sql("SELECT category FROM operations_attempt") == "dependency"
    wait_until(lambda: attempt(handle).state == "done")
    assert (seen == ["tenant, public"], len(calls)) == (guarded, 1)


@pytest.mark.new_database
@pytest.mark.parametrize("statement", [b"RESET ALL", b"COMMIT"])
def test_a_connection_that_stalls_is_given_up(as_worker, monkeypatch, statement):
    @operation("t.stalling", atomic=False)
    def work(claim):
        monkeypatch.setattr(deadline, "USUAL", 1)
        wire.drop_reply(statement)
        with claim.fenced():
            write(claim)

    server = connection.settings_dict
    with Proxy(f"postgres://{server['HOST']}:{server['PORT']}") as wire:
        server["PORT"] = urlsplit(wire.url).port
        as_worker()
        state = attempt(work.enqueue()).state
        assert (state, written()) == ("pending" if statement == b"COMMIT" else "done", ["x"])


def test_an_attempt_without_state_goes_on_with_another_connection(as_worker):
    @operation("t.plain", atomic=False)
    def work(claim):
        sql("SELECT count(*) FROM scripted_effect")
        claim.call("call", lambda _key: drop_connection())
        claim.step("write", write, claim)

    as_worker()
    assert (attempt(work.enqueue()).state, written()) == ("done", ["x"])


def test_a_handler_that_closes_its_connection_gives_up_only_its_own_state(as_worker, middleware):
    @operation("t.closing", atomic=False)
    def work():
        sql("SET work_mem = '9MB'")
        connection.close()
        return sql("SHOW work_mem") == "9MB", sql("SELECT current_setting('app.tenant', true)")

    as_worker()
    middleware("SELECT 1")
    assert attempt(work.enqueue()).result == [False, None]
    middleware("SET app.tenant = 'a'")
    assert attempt(work.enqueue()).result[1] == "a"


def test_a_handler_may_close_its_connection_after_an_error(as_worker):
    @operation("t.recovering", atomic=False)
    def work():
        sql("SET work_mem = '9MB'")
        try:
            sql("SELECT no_such_function()")
        except DatabaseError:
            connection.close()
        return sql("SELECT 1")

    as_worker()
    assert attempt(work.enqueue()).result == 1


@pytest.mark.parametrize("by", ["middleware", "handler"])
def test_a_lock_lasts_until_after_the_commit(as_worker, middleware, monkeypatch, by):
    held = []

    @operation("t.locked")
    def work():
        if by == "handler":
            connection.connection.execute("SELECT pg_advisory_lock(51)")

    monkeypatch.setattr(Session, "before_commit", lambda *_: held.append(sql(LOCKS)))
    middleware("SELECT pg_advisory_lock(51)" if by == "middleware" else "SELECT 1")
    as_worker()
    assert (attempt(work.enqueue()).state, held, sql(LOCKS)) == ("done", [1], 0)


def hooked(seen):
    @operation("t.hooked")
    def work():
        transaction.on_commit(lambda: seen.extend(map(sql, ("SHOW search_path", "SHOW role"))))

    return work.enqueue()


def test_hooks_see_what_middleware_has_set_although_settling_must_not(as_worker, middleware):
    middleware("SET search_path = tenant; SET ROLE pg_database_owner")
    as_worker()
    assert (attempt(hooked(seen := [])).state, seen) == ("done", ["tenant", "pg_database_owner"])
    assert sql("SHOW role") == "none"


def test_they_see_it_in_a_test_too(db, middleware):
    middleware("SET search_path = tenant; SET ROLE pg_database_owner")
    handle = hooked(seen := [])
    testing.drain()
    assert (row(handle).state, seen) == ("done", ["tenant", "pg_database_owner"])


LOCAL_SETTER = """
CREATE FUNCTION setter() RETURNS int LANGUAGE sql AS $$ SELECT set_config('a.a', '1', true)::int $$;
CREATE TABLE used (n int PRIMARY KEY);
"""
FIRES = "CREATE TRIGGER fired BEFORE DELETE ON {} FOR EACH ROW EXECUTE FUNCTION fired()"
FIRED = "CREATE FUNCTION fired() RETURNS trigger LANGUAGE plpgsql {} AS $$ BEGIN {}; END $$;"
SETS = FIRED.format("", "PERFORM setter()")
CASCADES = "CREATE TABLE child (n int REFERENCES used ON DELETE CASCADE);"
DOMAIN = "CREATE DOMAIN checked int CHECK ({} > 0); ALTER TABLE used ADD m checked"
NESTED = DOMAIN.replace(";", "; CREATE DOMAIN checked_too checked;") + "_too"
FIRES_IF = FIRES.replace("ROW", "ROW WHEN (setter() > 0)")
STANDARD = "CREATE FUNCTION standard() RETURNS int RETURN setter();"


@pytest.mark.parametrize(
    ("definition", "is_undone"),
    [
        ("CREATE POLICY own ON used USING (n::text = current_setting('a.a', true))", True),
        (FIRED.format("SET search_path = public", "NULL") + FIRES.format("used"), True),
        (f"CREATE TABLE child (n int REFERENCES used); {SETS} {FIRES.format('child')}", True),
        ("CREATE POLICY own ON used USING (n = setter())", False),
        ("ALTER TABLE used ALTER n SET DEFAULT setter()", False),
        ("ALTER TABLE used ADD CHECK (n = setter())", False),
        (FIRED.format("SET plpgsql.check_asserts = on", "NULL") + FIRES.format("used"), False),
        (FIRED.format("", "EXECUTE 'SET LOCAL ' || TG_NAME") + FIRES.format("used"), False),
        (f"CREATE TABLE child () INHERITS (used); {SETS} {FIRES.format('child')}", False),
        (FIRED.format("", "EXECUTE $a$SET a.a = 1$a$") + FIRES.format("used"), False),
        (FIRED.format("", "RESET a.a") + FIRES.format("used"), False),
        ((SETS + FIRES.format("used")).replace("fired", '"is fired"'), False),
        ((CASCADES + SETS + FIRES.format("child")).replace("child", '"its-child"'), False),
        (f"{CASCADES} {SETS} {FIRES.format('child')}", False),
        (f"{STANDARD} ALTER TABLE used ALTER n SET DEFAULT standard()", False),
        (DOMAIN.format("abs(VALUE)"), True),
        (DOMAIN.format("setter()"), False),
        (DOMAIN.format("setter()") + "[]", False),
        (NESTED.format("setter()"), False),
        (FIRED.format("", "NULL") + FIRES_IF.format("used"), False),
    ],
)
def test_no_reset_undoes_a_setting_that_a_table_makes_for_one_transaction(
    db, definition, is_undone
):
    define(LOCAL_SETTER + definition)
    judge = session_changes.undone_by_reset(connection.connection)
    assert (judge("DELETE FROM used"), judge("DELETE FROM auth_group")) == (is_undone, True)


@pytest.mark.parametrize("type", ["paid.amount%TYPE", '"paid" % ROWTYPE', "paid"])
def test_no_reset_undoes_a_compiled_type_that_differs_between_tenants(db, type):
    sql(f"""
        CREATE TABLE paid (amount numeric(9, 2));
        CREATE FUNCTION shared() RETURNS void LANGUAGE plpgsql
            AS $$ DECLARE value {type}; BEGIN END $$;
        CREATE FUNCTION on_paid() RETURNS trigger LANGUAGE plpgsql
            AS $$ BEGIN PERFORM shared(); RETURN OLD; END $$;
        CREATE TRIGGER on_paid BEFORE DELETE ON paid FOR EACH ROW EXECUTE FUNCTION on_paid()
    """)
    assert session_changes.undone_by_reset(connection.connection)("DELETE FROM paid")
    sql("CREATE SCHEMA second; CREATE TABLE second.paid (amount numeric(9, 3))")
    judge = session_changes.undone_by_reset(connection.connection)
    assert (judge("DELETE FROM paid"), judge("DELETE FROM auth_group")) == (False, True)


def test_no_reset_restores_what_a_login_trigger_has_set(postgres):
    """Before version 17, PostgreSQL accepts the event only directly in the catalogue."""
    with postgres.connect() as raw, raw.transaction(force_rollback=True):
        raw.execute("""
            CREATE FUNCTION greet() RETURNS event_trigger LANGUAGE plpgsql AS $$ BEGIN END $$;
            CREATE EVENT TRIGGER greet ON sql_drop EXECUTE FUNCTION greet()
        """)
        assert session_changes.undone_by_reset(raw)("SELECT 1")
        raw.execute("UPDATE pg_event_trigger SET evtevent = 'login' WHERE evtname = 'greet'")
        assert session_changes.undone_by_reset(raw) is None


def test_a_reset_undoes_the_usual_settings_and_perhaps_no_other(db):
    undone = [
        "SELECT set_config('TimeZone', %s, false)",
        "SET ROLE 'clerk'",
        'SET search_path = "a","public"',
        "SET LOCAL statement_timeout TO 5; SET CONSTRAINTS ALL IMMEDIATE",
    ]
    others = [
        "SET role.name = 1",
        "SET roles.name = 1",
        "SET seed = 0",
        "SET lock_timeout = 1; SET LOCAL a.a = 1",
        "SELECT set_config(%s, %s, true)",
        "SELECT set_config /* a */ ('a.a', '1', true)",
        "SELECT set_config('role', 'a', true), set_config('a.a', '1', true)",
    ]
    connection.ensure_connection()
    judge = session_changes.undone_by_reset(connection.connection)
    assert list(filter(judge, undone + others)) == undone
