"""A prefork child gives a task's database session to the next task, which cannot tell."""

import json
import os
from contextlib import contextmanager
from itertools import pairwise
from typing import NamedTuple
from urllib.parse import urlsplit

import psycopg
import pytest

from deploy.local.server_account import server_account
from tests.host.installation import PIP, run
from tests.lab.certificates import certificate
from tests.lab.pgbouncer import pgbouncer
from tests.lab.proxy import Proxy
from tests.lab.waiting import PATIENCE, wait_until

pytestmark = pytest.mark.slow

MODULE = "shop.sessions"
#: With these, the second session is kept, and none ends because of the time that has passed.
PATIENT = dict.fromkeys(("LONGEST_IDLE", "OLDEST", "BUSY"), "3600") | {"IN_A_ROW": "2"}
STAGES = ["durable", pytest.param("absent", marks=pytest.mark.release)]
ROLE = "pg_database_owner"
TABLES = """
CREATE TABLE audited (number int); CREATE TABLE watched (number int); CREATE TABLE log (number int);
CREATE FUNCTION become() RETURNS text LANGUAGE sql
    AS $$ SELECT set_config('app.tenant', '7', true) $$;
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN INSERT INTO log VALUES (1); RETURN NEW; END $$;
CREATE FUNCTION watch() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN SET LOCAL app.tenant = 7; RETURN NEW; END $$;
CREATE TRIGGER audit BEFORE INSERT ON audited FOR EACH ROW EXECUTE FUNCTION audit();
CREATE TRIGGER watch BEFORE INSERT ON watched FOR EACH ROW EXECUTE FUNCTION watch();
"""


class Visit(NamedTuple):
    alias: str
    action: str
    #: The process id that the server has announced, and the server's port.
    session: list
    seen: list


@pytest.fixture
def other(postgres, shop_template):
    """The URL of the second database. Only this one has triggers that make a setting."""
    url = postgres.create("shop_other", shop_template)
    with psycopg.connect(url) as session:
        session.execute(TABLES)
    return url


@pytest.fixture
def shop_with(new_shop):
    def make(stage, other, *, settings=None, **env):
        address = urlsplit(other)
        database = {"NAME": address.path[1:], "PORT": address.port, **(settings or {})}
        env |= {"DJANGO_SETTINGS_MODULE": "mysite.session_settings", "OTHER": json.dumps(database)}
        return new_shop(stage, **env)

    return make


@contextmanager
def running(server):
    server.start()
    try:
        yield server
    finally:
        server.shut_down()


def visits(shop, count):
    wait_until(lambda: len(shop.notes("visit")) >= count)
    return [Visit(*each) for each in shop.notes("visit")]


def visit(shop, *calls, options="-c 1", **env):
    """Start a worker on a backlog of these visits, and return what they have noted."""
    earlier = len(shop.notes("visit"))
    shop.evaluate(MODULE, f"visit_all(*{calls!r})", **env)
    worker = shop.worker(options, **env)
    found = visits(shop, earlier + len(calls))[earlier:]
    worker.terminate(PATIENCE)
    return found


def sessions(found):
    return len({tuple(each.session) for each in found})


def test_a_task_sees_what_it_sees_on_plain_celery_whatever_the_last_one_has_done(shop_with, other):
    def observe(stage, **env):
        shop = shop_with(stage, other, **PATIENT, **env)
        harmless, harmful = shop.evaluate(MODULE, "try_each('other')")
        worker = shop.worker("-c 1")
        found = visits(shop, len(harmless) + len(harmful) + 2)
        worker.terminate(PATIENCE)
        kept = [one.action for one, later in pairwise(found) if one.session == later.session]
        return [(each.action, each.seen) for each in found], kept, harmless

    expected, kept, harmless = observe("absent")
    assert kept == []
    assert observe("durable")[:2] == (expected, harmless)


@pytest.mark.usefixtures("cold_starts")
@pytest.mark.release
@pytest.mark.parametrize("pin", ["==3.3.6", ">=3.3"])
def test_sessions_are_kept_with_other_versions_of_psycopg(shop_with, other, tmp_path, pin):
    """The private function that logs in differs between them."""
    run(*PIP, "install", "--target", folder := tmp_path / "other", f"psycopg[binary]{pin}")
    shop = shop_with("durable", other, **PATIENT)
    shop.env["PYTHONPATH"] = f"{folder}{os.pathsep}{shop.env['PYTHONPATH']}"
    assert shop.evaluate("psycopg", "__import__('psycopg').__file__").startswith(str(folder))
    assert sessions(visit(shop, *[["default"]] * 6)) == 2


def test_without_judging_statements_a_setting_would_show_through_the_reset(shop_with, other):
    shop = shop_with("durable", other, **PATIENT, TRUSTS_ALL="1")
    found = visit(shop, ["other"], ["other", "trigger"], ["other"])
    assert [each.seen[1] for each in found] == [None, None, ""]


def wait_until_ended(postgres, found):
    still_open = "SELECT FROM pg_stat_activity WHERE pid = ANY(%s)"
    ids = [each.session[0] for each in found]
    with postgres.connect() as server:
        wait_until(lambda: not server.execute(still_open, [ids]).rowcount)


@pytest.mark.release
def test_by_default_a_busy_worker_keeps_a_session_and_an_idle_one_none(shop_with, other, postgres):
    def has_reused():
        count = len(shop.notes("visit")) + 10
        shop.evaluate(MODULE, "visit_all(*[['default']] * 10)")
        return sessions(visits(shop, count)) < count

    shop = shop_with("durable", other)
    shop.worker("-c 1")
    wait_until(has_reused)
    wait_until_ended(postgres, visits(shop, 10))


@pytest.mark.release
def test_only_five_quick_connections_in_a_row_make_a_child_busy(shop_with, other):
    shop = shop_with("durable", other, LONGEST_IDLE="3600", OLDEST="3600")
    calls = [["default"]] * 7
    assert sessions(visit(shop, *calls, BUSY="3600")) == 5
    assert sessions(visit(shop, *calls, BUSY="0")) == 7


@pytest.mark.release
def test_a_child_keeps_no_more_sessions_than_one_task_has_needed(shop_with, other, postgres):
    """With a database for each tenant, a session for each of them would fill the server."""
    shop = shop_with("durable", other, **PATIENT)
    shop.evaluate(MODULE, "visit_all(*[['default'], ['other']] * 3)")
    shop.worker("-c 1")
    found = visits(shop, 6)
    assert sessions(found) == 6
    wait_until_ended(postgres, found[:-1])
    shop.evaluate(MODULE, "visit_all(['other', 'both databases'], *[['default'], ['other']] * 2)")
    found = visits(shop, 11)[6:]
    assert (sessions(found[::2]), sessions(found[1::2]), sessions(found)) == (1, 1, 2)


@pytest.mark.release
@pytest.mark.parametrize("stage", STAGES)
def test_with_django_tenants_each_task_runs_in_its_own_schema(shop_with, other, stage):
    shop = shop_with(stage, other, ADD_ONS="tenants", **PATIENT)
    shop.worker("-c 1")
    for name, results in shop.evaluate("clients.scenario", "run()").items():
        assert {row for result in results for row in result} == {f"{name}: row of {name}"}
    shop.evaluate(MODULE, "visit_all(*[['default']] * 3)")
    found = visits(shop, 3)
    assert sessions(found) == (1 if stage == "durable" else 3)
    assert {each.seen[3] for each in found} == {"public"}


@pytest.mark.release
@pytest.mark.parametrize("options", [{"assume_role": ROLE}, {"options": f"-c role={ROLE}"}])
def test_the_role_of_the_settings_or_of_the_login_holds_after_a_reset(shop_with, other, options):
    shop = shop_with("durable", other, settings={"OPTIONS": options}, **PATIENT)
    found = visit(shop, *[["other"]] * 3)
    assert sessions(found) == 2
    assert {each.seen[2] for each in found} == {ROLE}


@pytest.mark.release
def test_no_session_is_kept_if_it_is_turned_off_too_old_or_not_in_a_prefork_child(shop_with, other):
    shop = shop_with("durable", other, **PATIENT)
    calls = [["other"]] * 3
    assert sessions(visit(shop, *calls, NO_REUSE="1")) == 3
    assert sessions(visit(shop, *calls, OLDEST="0")) == 3
    assert sessions(visit(shop, *calls, options="-P solo")) == 3


@pytest.mark.release
def test_no_session_is_kept_beside_a_pool_or_where_celery_keeps_connections(shop_with, other):
    shop = shop_with("durable", other, settings={"OPTIONS": {"pool": {"min_size": 1}}}, **PATIENT)
    assert sessions(visit(shop, *[["other"]] * 3)) == 3
    found = visit(shop, *[["default"]] * 6, REUSE_MAX="1")
    assert sessions(found) == sum("default" in each.seen for each in found) > 2


@pytest.mark.release
def test_no_session_is_kept_where_connections_are_scarce(shop_with, other, postgres):
    shop = shop_with("durable", other, **PATIENT)
    with postgres.connect() as server:
        server.execute("ALTER DATABASE shop_other CONNECTION LIMIT 10")
        found = visit(shop, *[["other"]] * 3, *[["default"]] * 3)
        assert (sessions(found[:3]), sessions(found[3:])) == (3, 2)
        server.execute("ALTER DATABASE shop_durable CONNECTION LIMIT 15")
        assert sessions(visit(shop, *[["default"]] * 3)) == 3


@pytest.mark.release
def test_behind_pgbouncer_a_task_sends_no_reset_and_has_its_own_client(shop_with, other, lab):
    pooler = pgbouncer(lab, other, server_account(), sessions=1)
    with running(pooler), Proxy(pooler.url) as proxy:
        plain, durable = (
            visit(shop_with(stage, proxy.url, **PATIENT), *[["other", "ORM"]] * 4)
            for stage in ("absent", "durable")
        )
    assert [each.seen for each in durable] == [each.seen for each in plain]
    assert sessions(durable) == 4
    assert not [request for request in proxy.requests if b"DISCARD" in request]


@pytest.mark.parametrize("stage", STAGES)
def test_a_session_that_has_died_or_failed_over_meanwhile_fails_no_task(
    shop_with, other, postgres, lab, stage
):
    def end_session(last):
        with first.connect() as server:
            server.execute("SELECT pg_terminate_backend(%s, 100000)", [last.session[0]])

    def fail_over(_last):
        """The old server stays up, and only refuses to write."""
        proxy.heal()  # a session that was slow as well has never sent the request to be dropped
        with first.connect() as server:
            server.execute("ALTER SYSTEM SET default_transaction_read_only = on")
            server.execute("SELECT pg_reload_conf()")
            read_only = "SHOW default_transaction_read_only"
            wait_until(lambda: server.execute(read_only).fetchone() == ("on",))
        first.connect().close()  # the server accepts this only after it has told all sessions
        proxy.lead_to(other)

    faults = {
        "no fault": lambda _: None,
        "ended": end_session,
        "reset": lambda _: proxy.reset_all(),
        "silent": lambda _: proxy.drop_request(b"RESET ROLE"),
        "failover": fail_over,
    }
    first = postgres.copied("first", lab.port(), {})
    with running(first), Proxy(first.url_of("shop_other")) as proxy:
        shop = shop_with(stage, proxy.url, **PATIENT)
        calls = [["other"], ["other"], *(["other", "ORM", gate] for gate in faults)]
        shop.evaluate(MODULE, f"visit_all(*{calls!r})")
        shop.worker("-c 1")
        for gate, fault in faults.items():
            wait_until(lambda gate=gate: [gate] in shop.notes("waiting"))
            fault(visits(shop, 2)[-1])
            shop.open(gate)
        found = visits(shop, len(calls))
        shop.wait_until_settled()
    is_kept = [one.session == later.session for one, later in pairwise(found[1:])]
    assert is_kept == [stage == "durable", False, False, False, False]
    assert found[-1].session[1] == urlsplit(other).port
    assert [each.seen for each in found] == [found[0].seen] * len(calls)
    if stage == "durable":
        assert {state for _, state in shop.stored_calls()} == {"done"}


@pytest.mark.release
def test_with_tls_a_session_is_kept_until_a_fork_or_the_promotion_of_its_standby(
    shop_with, other, postgres, lab
):
    tls = {"ssl": "on", "ssl_cert_file": "cert.pem", "ssl_key_file": "key.pem"}
    standby = postgres.copied("standby", lab.port(), tls, follows_through=urlsplit(other).port)
    certificate(standby.cluster)
    for file in standby.cluster.glob("*.pem"):
        os.chown(file, standby.cluster.stat().st_uid, -1)
    with running(standby), standby.connect() as server:
        settings = {"OPTIONS": {"sslmode": "require"}}
        shop = shop_with("durable", standby.url_of("shop_other"), settings=settings, **PATIENT)
        calls = [["other"], ["other"], ["other", "fork"], ["other"], ["other", "ORM", "promoted"]]
        shop.evaluate(MODULE, f"visit_all(*{calls!r}, ['other'])")
        shop.worker("-c 1")
        wait_until(lambda: shop.notes("waiting"))
        server.execute("SELECT pg_promote(wait_seconds => 600)")
        shop.open("promoted")
        found = visits(shop, 6)
        shop.wait_until_settled()
    is_kept = [one.session == later.session for one, later in pairwise(found[1:])]
    assert is_kept == [True, False, False, True]
    assert {state for _, state in shop.stored_calls()} == {"done"}
