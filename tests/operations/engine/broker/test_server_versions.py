"""The same flows on old and new versions of all servers."""

import json
import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import pytest

from deploy.local import TREE
from deploy.local.local_directory import LocalDirectory
from deploy.local.private_files import private_directory
from deploy.local.server_account import server_account
from deploy.local.servers.conda_forge import ensure_installed
from deploy.local.servers.postgres import Postgres
from deploy.local.servers.server_files import ServerFiles
from deploy.local.servers.valkey import Valkey
from tests.lab.crash import Crash
from tests.lab.processes import Stack
from tests.lab.rabbitmq import RabbitServer, rabbitmq
from tests.lab.services import Lab, PostgresServer, ValkeyServer
from tests.lab.waiting import wait_until
from tests.lab.without_tls import WITHOUT_TLS
from tests.sandbox.controls import SandboxControls

pytestmark = pytest.mark.release


@dataclass
class Servers:
    """One PostgreSQL, one server for everything else, and perhaps another broker."""

    postgres: PostgresServer
    valkey: ValkeyServer
    rabbit: RabbitServer | None = None
    #: A database of this PostgreSQL that is migrated already.
    template: str = ""


@pytest.fixture(scope="module")
def system_servers(lab: Lab) -> Iterator[Servers]:
    """New servers, by the programs of the system. What runs there is not touched."""
    programs = sorted(Path("/usr/lib/postgresql").glob("*/bin"))
    redis = shutil.which("redis-server")
    if not programs or redis is None:
        pytest.skip("PostgreSQL or Redis is not installed")
    account = server_account()
    postgres = PostgresServer(
        lab.launcher,
        Postgres(
            data=private_directory(lab.directory / "system-postgres", account),
            port=lab.port(),
            password=secrets.token_urlsafe(16),
            programs=programs[0],
            account=account,
            durable=False,
            locale=["--locale=C.UTF-8"],
        ),
        lab.directory / "system-postgres.log",
    )
    valkey = ValkeyServer(
        lab.launcher,
        Valkey(
            name="system-redis",
            data=private_directory(lab.directory / "system-redis", account),
            port=lab.port(),
            password=secrets.token_urlsafe(16),
            program=Path(redis),
            account=account,
        ),
        lab.directory / "system-redis.log",
    )
    for server in (postgres, valkey):
        server.start()
    yield Servers(postgres, valkey)
    for server in (postgres, valkey):
        server.shut_down()


@pytest.fixture
def rabbit_4(lab):
    prefix = ServerFiles(LocalDirectory(TREE / ".local")).data("rabbitmq-4") / "programs"
    ensure_installed(prefix, ["rabbitmq-server 4.2.*"])
    with closing(rabbitmq(lab, server_account(), str(prefix))) as server:
        server.start()
        with server.connect() as connection:
            assert connection.server_properties["version"].startswith("4.2.")
        yield server


@pytest.fixture(params=["system", "conda-forge with RabbitMQ 4.2"])
def servers(request: pytest.FixtureRequest) -> Servers:
    if request.param == "system":
        return request.getfixturevalue("system_servers")
    fixtures = "postgres", "broker", "rabbit_4", "migrated_template"
    return Servers(*map(request.getfixturevalue, fixtures))


class ShopApiClient:
    """The API as two users see it."""

    def __init__(self, stack: Stack) -> None:
        self._url = stack.api_url
        self._tokens = json.loads(stack.manage("demo"))

    def ask(self, method: str, path: str, key: str = "", **body: Any) -> dict[str, Any]:
        headers = {"Authorization": f"Bearer {self._tokens['USER_TOKEN']}"}
        if key:
            headers["Idempotency-Key"] = key
        url = f"{self._url}/api/v1/{path}"
        sent = body if method == "POST" else None
        answer = httpx.request(
            method, url, json=sent, headers=headers, timeout=60, verify=WITHOUT_TLS
        )
        assert answer.status_code in {200, 202}, answer.text
        return dict(answer.json())

    def end_of(self, operation: dict[str, Any]) -> dict[str, Any]:
        def ended() -> dict[str, Any] | None:
            found = self.ask("GET", f"operations/{operation['id']}")
            return None if found["state"] in {"pending", "running"} else found

        return wait_until(ended, message="it does not end", every=0.2) or {}


@pytest.mark.short_timeouts(SEKALI_MAX_LOSSES=100)
@pytest.mark.timeout(900)
def test_purchases_and_synchronisations(lab: Lab, servers: Servers) -> None:
    """Repeated requests, a decline, a worker that dies, a gateway that loses answers, caches."""
    database = servers.postgres.create("versions", servers.template)
    url = servers.valkey.url
    with Stack(
        lab,
        database,
        broker_url=servers.rabbit.url if servers.rabbit else url,
        cache_url=url.removesuffix("0") + "1",
        locks_url=url.removesuffix("0") + "2",
        name=f"versions-{os.urandom(4).hex()}",
    ) as stack:
        crash = Crash(stack)
        if not servers.template:
            stack.manage("migrate", "--noinput", timeout=300)
        stack.start()
        shop, sandbox = ShopApiClient(stack), SandboxControls(stack.sandbox_url)
        sandbox.faults(gateway={"mode": "drop_reply", "count": 2})
        crash.arm("purchase.answered")
        requests = [
            shop.ask("POST", "purchases", f"order-{n // 2}", sku="sku-1") for n in range(10)
        ]
        bought = requests[::2]
        assert [each["id"] for each in bought] == [each["id"] for each in requests[1::2]]
        declined = shop.ask(
            "POST", "purchases", "order-x", sku="sku-1", payment_method="pm_card_chargeDeclined"
        )
        assert [shop.end_of(each)["state"] for each in bought] == ["done"] * 5
        assert shop.end_of(declined)["state"] == "failed"
        assert shop.ask("GET", "inventory")["items"] == [{"sku": "sku-1", "quantity": 5}]
        stack.add_celery_worker()
        synchronised = shop.end_of(shop.ask("POST", "inventory/sync", "sync"))
        assert synchronised["state"] == "done"
        # The cached inventory is dropped after the commit.
        scarce = {"sku": "sku-scarce", "quantity": 1}
        wait_until(lambda: scarce in shop.ask("GET", "inventory")["items"], every=0.2)
        paid = [row["key"] for row in sandbox.charges() if row["status"] == "succeeded"]
        assert sorted(key.partition(":")[0] for key in paid) == sorted(
            each["id"] for each in bought
        )
        sandbox.close()
    servers.postgres.drop("versions")
