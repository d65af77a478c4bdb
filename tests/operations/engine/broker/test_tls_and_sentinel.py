"""Brokers with TLS, also behind sentinels."""

import shutil
from contextlib import closing
from urllib.parse import quote

import pytest
import redis
from django.conf import LazySettings

from deploy.local.ports import HOST
from deploy.local.private_files import private_directory
from deploy.local.server_account import server_account
from locks.sentinel import client_for
from operations.models import Operation
from tests.lab.accepting import accept
from tests.lab.certificates import readable_certificate
from tests.lab.processes import Stack
from tests.lab.rabbitmq import Node, RabbitServer, require_rabbitmq
from tests.lab.sentinels import server
from tests.lab.services import Lab, ValkeyServer
from tests.lab.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.new_database]


def works(stack: Stack, url: str, settings: LazySettings, timeout: float = 20) -> None:
    settings.SEKALI_BROKER_URL = url
    id = accept()
    wait_until(lambda: Operation.objects.get(pk=id).state == "done", timeout=timeout)


def test_the_certificate_of_the_broker_is_verified(
    lab: Lab, database: str, locks: ValkeyServer, cache_server: ValkeyServer, settings: LazySettings
) -> None:
    """Without the certificate of its authority, ``rediss://`` does not connect."""
    program = shutil.which("redis-server")
    if not program or not shutil.which("openssl"):
        pytest.skip("redis-server or openssl is not installed")
    home = private_directory(lab.directory / "tls", server_account())
    readable_certificate(home)
    port = lab.port()
    arguments = [
        *("--port", "0", "--tls-port", str(port), "--bind", HOST, "--save", ""),
        *("--tls-cert-file", str(home / "cert.pem"), "--tls-key-file", str(home / "key.pem")),
        *("--tls-ca-cert-file", str(home / "cert.pem"), "--tls-auth-clients", "no"),
    ]
    with server(lab, "redis-tls", program, *arguments):
        trusted = f"rediss://{HOST}:{port}/0?ssl_ca_certs={quote(str(home / 'cert.pem'))}"
        client = redis.Redis.from_url(trusted)
        wait_until(lambda: answers(client))
        client.close()
        for _ in range(20):  # session tickets race with the first use of a connection
            with client_for(trusted) as fresh:
                assert fresh.pipeline().ping().execute() == [True]
        with Stack(lab, database, broker_url=trusted, name="tls") as stack:
            stack.start(apis=0, sandbox=False)
            works(stack, trusted, settings)
            stranger = stack.add_worker(env={"BROKER_URL": f"rediss://{HOST}:{port}/0"}, wait=False)
            wait_until(lambda: "certificate verify failed" in stranger.output(), timeout=15)


def test_each_node_has_a_certificate_for_its_own_name(
    lab: Lab, database: str, locks: ValkeyServer, cache_server: ValkeyServer
) -> None:
    """The first node in the address, which is down, has another one."""
    require_rabbitmq()
    account = server_account()
    home = private_directory(lab.directory / "rabbitmq-tls", account)
    readable_certificate(home)
    port = lab.port()
    node = Node(
        data=private_directory(lab.directory / "rabbitmq-node", account),
        port=lab.port(),
        dist_port=lab.port(),
        epmd_port=lab.port(),
        password="secret",
        account=account,
        more=f"listeners.ssl.local = {HOST}:{port}\n"
        f"ssl_options.certfile = {home / 'cert.pem'}\nssl_options.keyfile = {home / 'key.pem'}\n",
    )
    with closing(RabbitServer(lab.launcher, node, lab.directory / "rabbitmq-tls.log")) as rabbit:
        rabbit.start()
        # Another name of this host, which is not in the certificate.
        wrong = f"amqps://tests:secret@127.1:{port}//"
        url = f"amqps://tests:secret@127.1:{lab.port()}//;{wrong.replace('127.1', HOST)}"
        env = {"BROKER_CA_CERTS": str(home / "cert.pem")}
        with Stack(lab, database, broker_url=url, name="rabbitmq-tls", env=env) as stack:
            stack.start(apis=0, sandbox=False)
            id = accept(publish=False)
            wait_until(lambda: Operation.objects.get(pk=id).state == "done", timeout=30)
            stranger = stack.add_worker(env={"BROKER_URL": wrong}, wait=False)
            wait_until(lambda: "certificate verify failed" in stranger.output(), timeout=15)


def answers(client: redis.Redis) -> bool:
    try:
        return bool(client.ping())
    except redis.RedisError:
        return False


@pytest.mark.release
def test_sentinels_and_their_master_may_speak_tls(
    lab: Lab, database: str, locks: ValkeyServer, cache_server: ValkeyServer
) -> None:
    program = shutil.which("redis-server")
    if not program or not shutil.which("openssl"):
        pytest.skip("redis-server or openssl is not installed")
    home = private_directory(lab.directory / "sentinel-tls", server_account())
    readable_certificate(home)
    home.chmod(0o777)
    port, sentinel_port = lab.port(), lab.port()
    options = {
        "port": "0",
        "bind": HOST,
        "dir": str(home),
        "tls-cert-file": str(home / "cert.pem"),
        "tls-key-file": str(home / "key.pem"),
        "tls-ca-cert-file": str(home / "cert.pem"),
        "tls-auth-clients": "no",
        "tls-replication": "yes",
    }
    arguments = [word for name, value in options.items() for word in (f"--{name}", value)]
    config = home / "sentinel.conf"
    lines = [f"{name} {value}" for name, value in options.items()]
    monitor = f"sentinel monitor mymaster {HOST} {port} 1"
    config.write_text("\n".join([*lines, f"tls-port {sentinel_port}", monitor, ""]))
    config.chmod(0o666)
    url = f"sentinel://{HOST}:{sentinel_port}/0"
    env = {"BROKER_SENTINEL_TLS": "1", "BROKER_CA_CERTS": str(home / "cert.pem")}
    with (
        server(lab, "master-tls", program, "--tls-port", str(port), "--save", "", *arguments),
        server(lab, "sentinel-tls", program, str(config), "--sentinel"),
        Stack(lab, database, broker_url=url, name="sentinel-tls", env=env) as stack,
    ):
        # The address of leases or cache.
        query = f"ssl_ca_certs={quote(str(home / 'cert.pem'))}"
        with client_for(f"sentinels://{HOST}:{sentinel_port}/1?{query}") as client:
            wait_until(lambda: answers(client))
        stack.start(apis=0, sandbox=False)
        id = accept(publish=False)
        wait_until(lambda: Operation.objects.get(pk=id).state == "done", timeout=30)
