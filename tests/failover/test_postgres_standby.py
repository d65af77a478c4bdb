"""PostgreSQL fails, and its standby is promoted."""

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from urllib.parse import urlsplit

import pytest
from django.conf import LazySettings
from django.db import connection

from config import readers
from deploy.local.ports import HOST
from sekali import env
from tests.failover.load import QUICK_RESCUE, Load
from tests.lab.processes import Stack
from tests.lab.proxy import Proxy
from tests.lab.services import DATABASE, Lab, PostgresServer, ValkeyServer
from tests.lab.waiting import wait_until
from tests.operations.api.client import new_client
from tests.purchases.market import SKU, Market
from tests.purchases.reconciliation.runs import compare_all, open_drifts
from tests.sandbox.controls import API_KEY, SandboxControls

pytestmark = [pytest.mark.slow, QUICK_RESCUE, pytest.mark.new_database]


#: Of the primary: a commit waits until the standby shows it.
SYNCHRONOUS = {"synchronous_commit": "remote_apply", "synchronous_standby_names": "standby"}


class Pair:
    """A primary and its standby. They run inside of the context."""

    def __init__(self, lab: Lab, **options: str) -> None:
        """``options``: settings of the primary."""
        self._lab = lab
        self._options = options
        self._opened = ExitStack()

    def __enter__(self) -> Pair:
        with ExitStack() as opened:
            lab = self._lab
            self.primary = lab.postgres.copied("primary", lab.port(), self._options)
            self._run(opened, self.primary)
            #: What the primary sends to the standby.
            self.wire = opened.enter_context(Proxy(self.primary.url))
            self._standby = self.primary.copied(
                "standby",
                lab.port(),
                {"synchronous_standby_names": ""},
                follows_through=self.wire.port,
            )
            self._run(opened, self._standby)
            login, _, place = self.primary.url_of(f"{DATABASE}_one").rpartition("@")
            port = urlsplit(self._standby.url).port
            self.url = f"{login}@{place.replace('/', f',{HOST}:{port}/')}"
            self._opened = opened.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._opened.close()

    def standby_has_all(self) -> bool:
        with self.primary.connect() as session:
            shown = "SELECT bool_and(replay_lsn = pg_current_wal_lsn()) FROM pg_stat_replication"
            (all,) = session.execute(shown).fetchone() or (False,)
        return bool(all)

    def fail_over(self) -> None:
        """Kill the primary, and promote the standby."""
        self.primary.kill()
        self.promote()

    def promote(self) -> None:
        with self._standby.connect() as session:
            session.execute("SELECT pg_promote()")
        connection.close()  # that of the test itself

    @staticmethod
    def _run(opened: ExitStack, server: PostgresServer) -> None:
        opened.callback(server.shut_down)
        server.start()


@contextmanager
def platform(lab: Lab, pair: Pair) -> Iterator[Stack]:
    """Processes that know both servers. So does Django in this process."""
    known = connection.settings_dict
    before = known.copy()
    connection.close()
    found = readers.database("NOT_SET", pair.url)
    del env.VARIABLES["NOT_SET"]
    known |= {**found, "OPTIONS": {**known["OPTIONS"], **found["OPTIONS"]}}
    try:
        with Stack(lab, pair.url, name="standby") as stack:
            stack.start(workers=2, dispatchers=2, sandbox=False)
            yield stack
    finally:
        connection.close()
        known |= before


def test_nothing_is_lost_with_a_synchronous_standby(
    lab: Lab, database: str, broker: ValkeyServer, locks: ValkeyServer, cache_server: ValkeyServer
) -> None:
    with Pair(lab, **SYNCHRONOUS) as pair, platform(lab, pair) as stack:
        with Load(stack.api_url) as load:
            load.goes_on()
            pair.fail_over()
            load.goes_on()
        load.check()


@pytest.mark.release
def test_a_silent_primary_does_not_hold_the_api(
    lab: Lab, database: str, broker: ValkeyServer, locks: ValkeyServer, cache_server: ValkeyServer
) -> None:
    """Its connections stay open. Other processes go on when it has been shut down for good."""
    with Pair(lab, **SYNCHRONOUS) as pair, platform(lab, pair) as stack:
        with Load(stack.api_url) as load:
            load.goes_on()
            pair.primary.stop()
            pair.promote()
            before = len(load.accepted)
            wait_until(lambda: len(load.accepted) > before + 10, timeout=40)
            pair.primary.kill()
            load.goes_on()
        load.check()


@pytest.mark.release
def test_what_the_standby_has_not_received_is_lost(
    lab: Lab,
    database: str,
    broker: ValkeyServer,
    locks: ValkeyServer,
    cache_server: ValkeyServer,
    settings: LazySettings,
) -> None:
    """With its idempotency key. A client that repeats its purchase pays twice, and reconciliation
    finds the first charge."""
    with (
        Pair(lab) as pair,
        platform(lab, pair) as stack,
        new_client(stack.api_url) as client,
        closing(SandboxControls(stack.sandbox_url)) as sandbox,
    ):
        stack.sandbox.start()
        market = Market.opened(sandbox)

        def buy(key: str) -> str:
            answer = client.post("/api/v1/purchases", {"sku": SKU, "quantity": 1}, key=key)
            assert answer.status_code == 202
            place = answer.headers["Location"]
            wait_until(lambda: client.get(place).json()["state"] == "done", timeout=30)
            return place

        kept = buy("first")
        wait_until(pair.standby_has_all, timeout=20)
        pair.wire.black_hole()
        lost = buy("last")
        pair.fail_over()
        with Load(stack.api_url) as load:
            load.goes_on()
        load.check()
        assert [client.get(place).status_code for place in (kept, lost)] == [200, 404]
        assert buy("last") != lost
        assert len(market.ledger()) == 3
        settings.STRIPE_API_BASE = sandbox.gateway_url
        settings.STRIPE_API_KEY = API_KEY
        compare_all()
        assert open_drifts() == ["ChargedForNobody"]
