"""One URL serves the broker, leases, the cache, rate limits and circuit breakers."""

import os
import shutil
from contextlib import contextmanager, suppress
from types import SimpleNamespace

import pytest
from redis import RedisError

from deploy.local import platform_commands
from deploy.local.ports import HOST
from deploy.local.private_files import private_directory
from deploy.local.server_account import server_account
from locks import Lease, LeaseUnavailable
from locks.cache.server import CacheServer
from locks.sentinel import client_for
from operations.calling.broker.errors import BrokerUnavailable
from operations.engine.broker import get_broker
from operations.http.rate_limits import Counters
from operations.operators.diagnostics.doctor import servers
from sekali.redis_urls import completed
from tests.lab.accepting import accept
from tests.lab.certificates import readable_certificate
from tests.lab.outcome import expect_done_once
from tests.lab.sentinels import server
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("redis://:a%2Fb@h/0", "redis://:a%2Fb@h/0"),
        ("redis://h?ssl_cert_reqs=none&db=2", "redis://h?db=2"),
        ("unix:///a.sock?db=2", "unix:///a.sock?db=2"),
        ("rediss://h", "rediss://h?ssl_cert_reqs=required&ssl_ca_certs=ca"),
        ("rediss://h?ssl_ca_certs=own", "rediss://h?ssl_ca_certs=own&ssl_cert_reqs=required"),
        (
            "rediss://h?ssl_cert_reqs=CERT_NONE",
            "rediss://h?ssl_cert_reqs=none&ssl_check_hostname=false",
        ),
        ("sentinel://other", "sentinel://other"),
        (
            "sentinel://a;sentinel://b/1",
            "sentinels://a;sentinels://b/1?master_name=shop&ssl_cert_reqs=required&ssl_ca_certs=ca",
        ),
    ],
)
def test_the_settings_complete_a_url(url, expected):
    conf = SimpleNamespace(
        BROKER_URL="sentinel://a;sentinel://b/1",
        BROKER_CA_CERTS="ca",
        BROKER_SENTINEL_MASTER="shop",
        BROKER_SENTINEL_TLS=True,
    )
    assert completed(url, conf) == completed(expected, conf) == expected


@contextmanager
def reached_by(form, lab):
    """The settings for a new server."""
    program = shutil.which("redis-server")
    if not program or not shutil.which("openssl"):
        pytest.skip("redis-server or openssl is not installed")
    port = lab.port()
    home = private_directory(lab.directory / f"r{port}", server_account())
    readable_certificate(home)
    options = (
        f"--port 0 --bind {HOST} --dir {home} --unixsocket {home}/s --requirepass secret "
        f"--tls-port {port} --tls-cert-file {home}/cert.pem --tls-key-file {home}/key.pem "
        "--tls-auth-clients no"
    )
    socket, tls = f"unix://:secret@{home}/s?db=2", f"rediss://:secret@{HOST}:{port}/2"
    url = {"socket": socket, "unverified": f"{tls}?ssl_cert_reqs=CERT_NONE"}.get(form, tls)

    def answers():
        with suppress(RedisError), client_for(socket) as client:
            return client.ping()

    with server(lab, f"redis-{port}", program, *options.split()):
        wait_until(answers)
        yield {
            **dict.fromkeys(("BROKER_URL", "LOCKS_URL", "CACHE_URL"), url),
            "BROKER_CA_CERTS": os.fspath(home / "cert.pem") if form == "private CA" else "",
        }


def use(values, settings):
    settings.SEKALI_CACHE_ALIAS = ""
    for name, value in values.items():
        setattr(settings, f"SEKALI_{name}", value)


@pytest.mark.in_ci("socket")
@pytest.mark.parametrize("form", ["socket", "unverified", "private CA"])
def test_one_url_serves_everything(stack, settings, form):
    with reached_by(form, stack.lab) as values:
        use(values, settings)
        assert CacheServer().read(["a@1:a"], "a@1") == ([None], [None])
        assert Counters(values["CACHE_URL"], 5).count("a", 60)[0] == 1
        assert not [*servers.check_broker(), *servers.check_clocks()]
        stack.env |= values
        # This project's CACHES are made from the same URL.
        code = "from django.core.cache import cache; print(cache.get_or_set('a', 'cached'))"
        assert "cached" in stack.manage("shell", "-c", code)
        command = platform_commands.manage(stack.env, "sekali_worker", "-c", "1")
        worker = stack.process(command, lambda worker: "ready." in worker.output()).start()
        try:
            expect_done_once([accept("scripted.fifo", on="r", label="x")])
            assert not worker.events("server_refuses")
        finally:
            worker.terminate()


@pytest.mark.new_database
def test_an_unknown_authority_is_refused(lab, database, settings):
    with reached_by("unknown CA", lab) as values:
        use(values, settings)
        with pytest.raises(BrokerUnavailable, match="certificate verify failed"):
            get_broker().ping()
        with pytest.raises(LeaseUnavailable, match="certificate verify failed"), Lease("a", ttl=60):
            pass
