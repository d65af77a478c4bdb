"""How many statements and round trips a request needs, at READ COMMITTED."""

from collections import Counter
from collections.abc import Iterator

import psycopg
import pytest

from operations.models import Operation
from tests.lab.processes import Stack
from tests.lab.scripted import models as scripted
from tests.lab.services import DATABASE, Lab, ValkeyServer
from tests.operations.api.client import Client, new_client

pytestmark = pytest.mark.slow

TIMES = 30


class Wire:
    """Counts what the API sends to PostgreSQL and to the two Valkeys."""

    def __init__(self, stack: Stack, session: psycopg.Connection[tuple[object, ...]]) -> None:
        self._stack = stack
        self._session = session

    def reset(self) -> None:
        self._session.execute("SELECT pg_stat_statements_reset()")
        for server in (self._stack.lab.broker, self._stack.lab.cache):
            with server.client() as client:
                client.config_resetstat()

    def statements(self) -> Counter[str]:
        """How often the platform's user sent each statement, by its first characters."""
        rows = self._session.execute(
            "SELECT query, calls FROM pg_stat_statements AS s "
            "JOIN pg_roles AS r ON r.oid = s.userid "
            "WHERE toplevel AND r.rolname <> current_user AND s.dbid = "
            "(SELECT oid FROM pg_database WHERE datname = current_database()) "
            # PostgreSQL's own check of foreign keys causes no round trip.
            "AND query NOT LIKE 'SELECT 1 FROM ONLY %'"
        ).fetchall()
        counted: Counter[str] = Counter()
        for query, calls in rows:
            counted[" ".join(str(query).split())[:70]] += int(str(calls))
        return counted

    def commands(self, server: ValkeyServer) -> Counter[str]:
        """How often each command was sent to a Valkey."""
        with server.client() as client:
            stats = client.info("commandstats")
        ours = {"client|setinfo", "client|setname", "hello", "info", "config|resetstat", "auth"}
        counted = {name.removeprefix("cmdstat_"): stat["calls"] for name, stat in stats.items()}
        return Counter({name: calls for name, calls in counted.items() if name not in ours})

    def round_trips(self, server: ValkeyServer) -> int:
        """How often a Valkey read from a connection. A few reads come from the counting itself."""
        with server.client() as client:
            return int(client.info("stats")["total_reads_processed"])


@pytest.fixture
def wire(shared_stack: Stack) -> Iterator[Wire]:
    with shared_stack.lab.postgres.connect(f"{DATABASE}_shared") as session:
        yield Wire(shared_stack, session)


@pytest.fixture
def client(shared_stack: Stack) -> Iterator[Client]:
    """A client of an API with one thread. The first requests open its connections."""
    shared_stack.env["SEKALI_API_THREADS"] = "1"
    shared_stack.start(workers=0, dispatchers=0, sandbox=False)
    with new_client(shared_stack.api_url) as client:
        location = client.post(key="warm").headers["Location"]
        client.post(key="warm")
        client.get(location)
        yield client


def test_a_new_operation_needs_two_statements_and_two_round_trips(
    client: Client, wire: Wire, lab: Lab
) -> None:
    """Authentication 1, accept 1; the broker 1: a wake-up, or the length of a full queue.

    The rate limit needs one for several requests.
    """
    wire.reset()
    for n in range(TIMES):
        assert client.post(body={"number": n}).status_code == 202
    statements = wire.statements()
    assert sorted(statements.values()) == [TIMES, TIMES], statements
    assert {name.split()[0] for name in statements} == {"SELECT", "WITH"}
    assert wire.commands(lab.cache)["evalsha"] <= TIMES / 5
    assert wire.commands(lab.broker)["lpush"] <= 4
    assert TIMES <= wire.round_trips(lab.broker) < 1.7 * TIMES


def test_a_replay_needs_two_statements_after_authentication(
    client: Client, wire: Wire, lab: Lab
) -> None:
    """The insert finds the key taken, and the lookup follows. It sends no message."""
    for n in range(TIMES):
        client.post(body={"number": n}, key=f"k{n}")
    wire.reset()
    for n in range(TIMES):
        assert "Idempotent-Replayed" in client.post(body={"number": n}, key=f"k{n}").headers
    statements = wire.statements()
    assert sorted(statements.values()) == [TIMES] * 3, statements
    assert not wire.commands(lab.broker)


def test_a_replay_with_if_match_needs_one_statement_after_authentication(
    client: Client, wire: Wire
) -> None:
    scripted.Counter.objects.create(name="version", value=3)
    client.post(key="k", headers={"If-Match": '"3"'})
    wire.reset()
    for _ in range(TIMES):
        assert client.post(key="k", headers={"If-Match": '"3"'}).status_code == 202
    assert sorted(wire.statements().values()) == [TIMES] * 2


@pytest.mark.req("A8")
def test_a_status_needs_one_statement_after_authentication(
    client: Client, wire: Wire, lab: Lab
) -> None:
    """Also for a 304. Polling changes nothing."""
    location = client.post().headers["Location"]
    before = Operation.objects.values().get(pk=location.rpartition("/")[2])
    wire.reset()
    for tag in ('"0"', '"1-pending"'):
        for _ in range(TIMES):
            assert client.get(location, {"If-None-Match": tag}).status_code in (200, 304)
    statements = wire.statements()
    assert sorted(statements.values()) == [2 * TIMES] * 2, statements
    assert all(name.startswith("SELECT") for name in statements)
    assert not wire.commands(lab.broker)
    assert Operation.objects.values().get(pk=location.rpartition("/")[2]) == before


def test_a_page_of_the_list_needs_one_statement_after_authentication(
    client: Client, wire: Wire
) -> None:
    wire.reset()
    for _ in range(TIMES):
        client.get("/api/v1/operations?state=pending")
    assert sorted(wire.statements().values()) == [TIMES] * 2


def test_a_malformed_request_needs_no_statement_after_authentication(
    client: Client, wire: Wire
) -> None:
    """A malformed token needs none at all. Only invalid fields may be those of a replay."""
    wire.reset()
    for _ in range(TIMES):
        assert client.post(key="a b").status_code == 400
        assert client.post(body={"number": "x"}).status_code == 400
        assert client.post(headers={"Authorization": "Bearer nonsense"}).status_code == 401
        assert client.get("/api/v1/operations/x").status_code == 404
    assert sorted(wire.statements().values()) == [TIMES, 3 * TIMES]


def test_threads_keep_their_database_connections(stack: Stack) -> None:
    """One session for each thread, however many requests there are."""
    stack.env["SEKALI_API_THREADS"] = "3"
    stack.start(workers=0, dispatchers=0, sandbox=False)
    seen: set[object] = set()
    with (
        stack.lab.postgres.connect(f"{DATABASE}_one") as session,
        new_client(stack.api_url) as client,
    ):
        for _ in range(60):
            assert client.post().status_code == 202
            seen |= {
                row[0]
                for row in session.execute(
                    "SELECT pid FROM pg_stat_activity WHERE application_name = 'sekali-api' "
                    "AND datname = current_database()"
                )
            }
    assert 1 <= len(seen) <= 3
