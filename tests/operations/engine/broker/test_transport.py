"""The Redis URLs that kombu gets."""

import pytest

from deploy.local import TREE
from deploy.local.local_directory import LocalDirectory
from deploy.local.ports import HOST
from deploy.local.private_files import private_directory
from deploy.local.server_account import server_account
from deploy.local.servers.server_files import ServerFiles
from operations.engine.broker.celery_settings import of_broker
from sekali.conf import conf
from tests.lab.accepting import accept
from tests.lab.outcome import expect_done_once
from tests.lab.sentinels import server


@pytest.mark.parametrize(
    ("url", "for_kombu", "certificate"),
    [
        ("redis://:p@host/0?socket_timeout=3", "redis://:p@host/0", None),
        ("redis://host?db=4", "redis://host/4", None),
        ("rediss://host", "rediss://host", "required"),
        ("rediss://host?ssl_cert_reqs=none", "rediss://host", "none"),
        ("rediss://host?ssl_cert_reqs=CERT_NONE", "rediss://host", "none"),
        ("redis://host?ssl_cert_reqs=CERT_NONE", "redis://host", None),
        ("unix:///run/a.sock?db=2", "redis+socket:///run/a.sock?virtual_host=2", None),
        ("sentinels://:p@a;sentinels://b/3", "sentinel://:p@a/3;sentinel://:p@b/3", "required"),
    ],
)
def test_one_redis_url_also_serves_kombu(settings, url, for_kombu, certificate):
    settings.SEKALI_BROKER_URL = url
    found = of_broker(conf)
    assert found["broker_url"] == for_kombu
    assert (found["broker_use_ssl"] or {}).get("ssl_cert_reqs") == certificate


@pytest.fixture
def program():
    return str(ServerFiles(LocalDirectory(TREE / ".local")).valkey_program())


@pytest.mark.release
@pytest.mark.parametrize("scheme", ["sentinel", "unix"])
def test_sentinels_with_a_password_and_sockets(stack, program, scheme):
    lab, port, master = stack.lab, stack.lab.port(), stack.lab.port()
    home = private_directory(lab.directory / scheme, server_account())
    config = home / "sentinel.conf"
    config.write_text(
        f"bind {HOST}\nport {port}\nrequirepass guard\nsentinel monitor shop {HOST} {master} 1\n"
    )
    config.chmod(0o666)
    options = f"--bind {HOST} --port {master} --dir {home} --unixsocket {home}/s"
    stack.env["BROKER_URL"] = {
        "sentinel": f"sentinel://{HOST}:{port}/2?master_name=shop&sentinel_password=guard",
        "unix": f"unix://{home}/s?db=2",
    }[scheme]
    with (
        server(lab, "master", program, *options.split()),
        server(lab, "sentinel", program, str(config), "--sentinel"),
    ):
        stack.start(apis=0, sandbox=False)
        expect_done_once([accept(publish=False, label="x")])
