"""What clients of the API see while PostgreSQL is frozen, full, read-only or out of connections."""

import secrets
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from deploy.local.ports import HOST
from operations.models import Operation
from tests.lab.processes import Stack
from tests.lab.proxy import Proxy
from tests.lab.services import DATABASE, ROLE
from tests.lab.waiting import wait_until
from tests.operations.api.client import Client, new_client
from tests.operations.api.expect import problem

THREADS = 2

pytestmark = pytest.mark.slow


@pytest.fixture
def client(stack: Stack) -> Iterator[Client]:
    stack.env["SEKALI_API_THREADS"] = str(THREADS)
    stack.start(workers=0, dispatchers=0, sandbox=False)
    with new_client(stack.api_url) as client:
        yield client


def refused(answer: httpx.Response) -> None:
    problem(answer, 503, "unavailable")
    assert int(answer.headers["Retry-After"]) >= 1


def test_a_frozen_database_holds_no_thread_for_long(client: Client, stack: Stack) -> None:
    """Many more requests than threads get 503. Afterwards all of them are accepted, once each."""
    keys = [secrets.token_hex(8) for _ in range(20 * THREADS)]
    with ThreadPoolExecutor(len(keys)) as pool:
        first = list(pool.map(lambda _: client.post().status_code, keys))
        assert set(first) == {202}
        before = Operation.objects.count()
        stack.lab.postgres.stop()
        for answer in pool.map(lambda key: client.post(key=key), keys):
            refused(answer)
        assert client.get("/healthz").status_code == 200
        assert problem(client.get("/readyz"), 503, "unavailable")["database"] != "ok"
        stack.lab.postgres.cont()
        wait_until(lambda: client.get("/readyz").status_code == 200, timeout=15)
        wait_until(lambda: client.get("/api/v1/operations").status_code == 200, timeout=15)
        for answer in pool.map(lambda key: client.post(key=key), keys):
            assert answer.status_code == 202
    assert Operation.objects.count() == before + len(keys)


def test_a_slow_statement_is_not_a_frozen_database(client: Client, stack: Stack) -> None:
    with stack.lab.postgres.connect(f"{DATABASE}_one") as session:
        session.execute(
            "CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS "
            "$$ BEGIN PERFORM pg_sleep(5); RETURN NEW; END $$;"
            "CREATE TRIGGER wait BEFORE INSERT ON operations_idempotencyrecord "
            "FOR EACH ROW EXECUTE FUNCTION wait()"
        )
    assert client.post().status_code == 202


def test_a_database_that_cannot_store_anything_is_answered_with_503(
    client: Client, stack: Stack
) -> None:
    """Never with 500, and the same request is accepted later."""
    key = secrets.token_hex(8)
    with stack.lab.postgres.connect(f"{DATABASE}_one") as session:
        # Disk full, out of memory, a limit of the DBA for statements, a read-only standby.
        for code in ("53100", "53200", "57014", "25006"):
            session.execute(
                "CREATE OR REPLACE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS "
                f"$$ BEGIN RAISE EXCEPTION 'no' USING ERRCODE = '{code}'; END $$;"
                "CREATE OR REPLACE TRIGGER refuse BEFORE INSERT ON operations_idempotencyrecord "
                "FOR EACH ROW EXECUTE FUNCTION refuse()"
            )
            refused(client.post(key=key))
        session.execute("DROP TRIGGER refuse ON operations_idempotencyrecord")
        assert client.post(key=key).status_code == 202

        # No connection is left for this role.
        session.execute(f"ALTER ROLE {ROLE} CONNECTION LIMIT 0")
        try:
            session.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
                "WHERE application_name = 'sekali-api' AND datname = current_database()"
            )
            refused(client.post())
            refused(client.get("/api/v1/operations"))
            signed_in = {"Cookie": "sessionid=0123456789abcdefghijklmnopqrstuv"}
            refused(client.get("/admin/", signed_in))
        finally:
            session.execute(f"ALTER ROLE {ROLE} CONNECTION LIMIT -1")
        assert client.post(key=key).headers["Idempotent-Replayed"] == "true"


def test_a_session_of_a_silent_server_keeps_nobody_from_the_next_one(stack):
    with Proxy(stack.lab.postgres.url) as first:
        url = stack.database_url
        stack.env["DATABASE_URL"] = url.replace("@", f"@{HOST}:{first.port},")
        stack.env["SEKALI_API_THREADS"] = "1"
        stack.start(workers=0, dispatchers=0, sandbox=False)
        with new_client(stack.api_url) as client:
            assert client.post().status_code == 202
            first.black_hole()
            assert client.post().status_code == 202
