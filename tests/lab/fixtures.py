"""Fixtures with real servers.

They are registered after pytest-django, because they replace its test database.
"""

from collections.abc import Callable, Generator, Iterator
from urllib.parse import urlsplit

import pytest
from django.conf import settings as django_settings
from django.contrib.contenttypes.models import ContentType
from django.db import connections
from pytest_django import DjangoDbBlocker

from deploy.local.server_account import server_account
from locks.cache.breaker import _breakers
from operations.observability import process_counts
from tests.lab import plugin
from tests.lab.fork_server import hash_passwords_quickly
from tests.lab.pgbouncer import PoolerServer, pgbouncer
from tests.lab.processes import Stack
from tests.lab.reused_database import ReusedDatabase
from tests.lab.server import Server
from tests.lab.services import DATABASE, TEMPLATE, Lab, PostgresServer, ValkeyServer
from tests.lab.template_database import migrate_template
from tests.sandbox.process import SandboxProcess, sandbox_process

_ONE = f"{DATABASE}_one"
API_DATABASE = f"{DATABASE}_api"
#: The databases to which Django stays connected after a test, with their fixtures.
_KEPT = {_ONE: "database", API_DATABASE: "api_stack"}
#: With these fixtures, other processes use the database. It is then a copy of the template, and
#: none of the lab's sessions is in it.
_WITH_PROCESSES = {"stack", "platform", "pooler"}
_LAST_FILE = pytest.StashKey[object]()
_LAST_ENDS = pytest.StashKey[int]()

hash_passwords_quickly()
# Otherwise each test client lists all static files before its first request.
django_settings.WHITENOISE_AUTOREFRESH = True


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """A time-out only guards against a hang, so a marker can extend it but not shorten it."""
    for item in items:
        if own := item.get_closest_marker("timeout"):
            limit = max(own.args[0], float(item.config.getini("timeout")))
            item.add_marker(pytest.mark.timeout(limit), append=False)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Django stays connected only for the next test of the file, if that has the same database.

    pytest-django keeps its own connection for all files. That is closed once its server has ended.
    """
    ends = plugin.lab().postgres.ends
    if item.config.stash.get(_LAST_ENDS, 0) != ends:
        item.config.stash[_LAST_ENDS] = ends
        connections["default"].close()
    is_next = item.config.stash.get(_LAST_FILE, None) == item.path
    item.config.stash[_LAST_FILE] = item.path
    fixture = _KEPT.get(_current_database())
    if fixture and not (is_next and fixture in item.fixturenames):
        use_database(DATABASE)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    """Django's flush also deletes what the migrations have stored, such as groups."""
    marker = item.get_closest_marker("django_db")
    commits = "transactional_db" in item.fixturenames or (
        marker and marker.kwargs.get("transaction")
    )
    is_flushed = commits and item.funcargs  # a skipped test has none
    yield
    if is_flushed:
        use_database(DATABASE)
        plugin.lab().postgres.create(DATABASE, TEMPLATE)


@pytest.fixture(scope="session", autouse=True)
def _no_counts_in_the_background():
    """Their thread would call the lease server in any later test, and meet that test's faults."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(process_counts, "_send_regularly", lambda: None)
        yield


@pytest.fixture(scope="session")
def lab() -> Lab:
    """The servers of this test run. The fixtures ``postgres``, ``broker``, ``locks`` and
    ``cache_server`` start one of them."""
    return plugin.lab()


@pytest.fixture
def cold_starts(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each program has its own interpreter, for tests of its start-up, imports and exit."""
    monkeypatch.setattr(lab.launcher, "is_cold", True)


@pytest.fixture(scope="session")
def migrated_template(lab: Lab, django_db_blocker: DjangoDbBlocker) -> str:
    """The name of a migrated database. Clone it, but do not change it."""
    lab.postgres.start()
    lab.postgres.set_autovacuum("off")
    lab.postgres.create(TEMPLATE)
    with django_db_blocker.unblock():
        use_database(TEMPLATE)
        migrate_template(lab.postgres)
        use_database(DATABASE)
    return TEMPLATE


@pytest.fixture(scope="session")
def django_db_setup(lab: Lab, migrated_template: str) -> None:
    """Create the database of ``django_db`` tests from the template."""
    lab.postgres.create(DATABASE, migrated_template)


@pytest.fixture
def postgres(lab: Lab) -> Iterator[PostgresServer]:
    """PostgreSQL. It runs again after the test."""
    lab.postgres.start()
    yield lab.postgres
    lab.postgres.recover()


@pytest.fixture
def broker(lab: Lab) -> Iterator[ValkeyServer]:
    """The broker's Valkey, empty. It runs again after the test."""
    yield from _valkey(lab.broker)


@pytest.fixture
def locks(lab: Lab) -> Iterator[ValkeyServer]:
    """The Valkey of the leases, empty. It runs again after the test."""
    yield from _valkey(lab.locks)


@pytest.fixture
def cache_server(lab: Lab) -> Iterator[ValkeyServer]:
    """The Valkey of the cache, empty. It runs again after the test."""
    yield from _valkey(lab.cache)


@pytest.fixture(scope="session")
def reused_database(lab: Lab, migrated_template: str) -> Iterator[ReusedDatabase]:
    reused = ReusedDatabase(lab.postgres, _ONE, migrated_template)
    yield reused
    reused.forget()


@pytest.fixture
def statement_counts(postgres: PostgresServer, database: str) -> None:
    """Empty ``pg_stat_statements``. Once earlier tests have filled it, it drops entries at will."""
    with postgres.connect(connections["default"].settings_dict["NAME"]) as session:
        session.execute("SELECT pg_stat_statements_reset()")


@pytest.fixture
def database(
    postgres: PostgresServer,
    reused_database: ReusedDatabase,
    django_db_blocker: DjangoDbBlocker,
    request: pytest.FixtureRequest,
) -> Iterator[str]:
    """The URL of a database as the migrations leave it, with real commits.

    Django in the test's process uses it too. A test that needs a new connection, or files without
    deleted rows, has the marker ``new_database``.
    """
    is_marked = request.node.get_closest_marker("new_database")
    has_own_copy = is_marked or _WITH_PROCESSES.intersection(request.fixturenames)
    with django_db_blocker.unblock():
        if _current_database() != _ONE:
            use_database(_ONE)
        reused_database.prepare(None if has_own_copy else request.path)
        ContentType.objects.clear_cache()
        yield postgres.url_of(_ONE)
    if has_own_copy:
        use_database(DATABASE)
        postgres.recover()
        postgres.drop(_ONE)


@pytest.fixture
def pooler(lab: Lab, database: str) -> Iterator[Callable[[int], PoolerServer]]:
    """Starts a pgbouncer for ``database``. ``pooler(2)`` has two connections for all clients."""
    started: list[PoolerServer] = []

    def start(sessions: int) -> PoolerServer:
        server = pgbouncer(lab, database, server_account(), sessions=sessions)
        started.append(server)
        server.start()
        return server

    yield start
    for server in started:
        server.recover()
        server.shut_down()


@pytest.fixture
def stack(
    lab: Lab,
    database: str,
    broker: ValkeyServer,
    locks: ValkeyServer,
    cache_server: ValkeyServer,
    request: pytest.FixtureRequest,
) -> Iterator[Stack]:
    """The platform's processes with a new database. None of them runs yet."""
    with Stack(lab, database, name=request.node.name[:60].replace("/", "_")) as stack:
        yield stack


@pytest.fixture(scope="module")
def module_stack(lab, migrated_template, request):
    """A stack with a database of its own, kept for all tests of one file."""
    for server in lab.servers:
        server.start()
    url = lab.postgres.create(f"{DATABASE}_shared", migrated_template)
    for server in (lab.broker, lab.locks, lab.cache):
        server.flush()
    with Stack(lab, url, name=request.module.__name__) as stack:
        yield stack


@pytest.fixture
def shared_stack(module_stack, django_db_blocker):
    """Like ``stack``, but processes and rows stay for the next test of the file.

    ``start()`` only starts what is missing. For tests that disturb nothing and look only at their
    own rows. Do not use ``stack`` in the same file: the two would take each other's messages.
    """
    make_available(*module_stack.lab.servers)
    with django_db_blocker.unblock():
        use_database(f"{DATABASE}_shared")
        yield module_stack
        use_database(DATABASE)


@pytest.fixture(scope="session")
def session_sandbox(lab: Lab) -> Iterator[SandboxProcess]:
    with sandbox_process(lab) as running:
        yield running


@pytest.fixture
def shared_sandbox(session_sandbox: SandboxProcess) -> SandboxProcess:
    """The gateway and the supplier, for tests that call them from their own process.

    It runs, also if an earlier test has killed it. A test that uses it begins with ``reset()``.
    """
    session_sandbox.process.start()
    return session_sandbox


def make_available(*servers: Server) -> None:
    """Make them run. This process may still avoid one that was down, and asks it again now."""
    for server in servers:
        server.recover()
        address = urlsplit(server.url).netloc.rpartition("@")[2]
        for (url, _), breaker in list(_breakers.items()):
            if address in url:
                breaker.succeeded()


def _valkey(server: ValkeyServer) -> Iterator[ValkeyServer]:
    make_available(server)
    server.flush()
    yield server
    server.recover()


def use_database(name: str) -> None:
    """Make Django in this process use another database of the same server."""
    connection = connections["default"]
    connection.close()
    if pool := getattr(connection, "close_pool", None):
        pool()
    connection.settings_dict["NAME"] = name
    ContentType.objects.clear_cache()  # their ids belong to a database


def _current_database() -> str:
    return connections["default"].settings_dict["NAME"]


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the last output of its processes to the report of a failed test."""
    if call.excinfo:
        # pytest-timeout does this only after the report. A time-out in between ends the whole run.
        item.config.hook.pytest_timeout_cancel_timer(item=item)
    report = yield
    if report.failed and call.when == "call":
        for fixture in getattr(item, "funcargs", {}).values():
            stack = getattr(fixture, "stack", fixture)
            if isinstance(stack, Stack):
                for process in stack.processes:
                    if process.log.exists():
                        report.sections.append((process.name, process.output()[-6000:]))
    return report
