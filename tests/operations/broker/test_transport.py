"""The guards of kombu's Redis transport, and the URLs that it gets."""

import uuid

import kombu
import pytest
from kombu.exceptions import OperationalError
from kombu.transport import redis as stock

from deploy.local import TREE
from deploy.local.local_directory import LocalDirectory
from deploy.local.ports import HOST
from deploy.local.private_files import private_directory
from deploy.local.server_account import server_account
from deploy.local.servers.server_files import ServerFiles
from operations.broker import BrokerUnavailable, get_broker
from operations.broker.redis import RedisBroker
from operations.broker.transport import Connection
from operations.worker.consumer import EventDispatcher
from sekali.celery_settings import defaults
from sekali.conf import conf
from tests.lab.accepting import accept
from tests.lab.outcome import expect_done_once
from tests.lab.proxy import Proxy
from tests.lab.sentinels import server
from tests.lab.waiting import wait_until
from tests.operations.broker.bad_messages import DEAD_QUEUE, QUEUE, Bad, message_of


def receive(connection, count):
    received = []
    kombu.Queue(QUEUE, channel=connection.default_channel).consume(callback=received.append)
    while len(received) < count:
        connection.drain_events(timeout=60)
    return received


def test_other_connections_keep_kombus_transport(broker):
    assert type(kombu.Connection(broker.url).transport) is stock.Transport


def test_closing_puts_messages_back_and_a_late_reply_changes_nothing(broker):
    """Only a task without a row is recorded on the server. Copies count separately."""
    operation, task = message_of(uuid.uuid4()).as_item, Bad("task", "", b"[]").as_item
    with broker.client() as client:
        client.lpush(QUEUE, operation, operation, operation, task)
        with Connection(broker.url) as connection:
            first, second, third, fourth = receive(connection, 4)
            first.ack()
            assert client.hlen("unacked") == 1
        second.ack()
        third.reject()
        fourth.ack()
        assert (client.llen(QUEUE), client.exists("unacked", DEAD_QUEUE)) == (3, 0)


def test_a_channel_closes_although_its_server_died_during_a_read(broker):
    with broker.client() as client:
        client.lpush(QUEUE, Bad("task", "", b"[]").as_item)
    with Proxy(broker.url) as way:
        connection = Connection(way.url, transport_options={"polling_interval": 600})
        (task,) = receive(connection, 1)
        with pytest.raises(TimeoutError):
            connection.drain_events(timeout=0.01)
    task.channel.close()
    connection.collect()
    task.ack()
    assert task.channel.closed


def test_a_closed_channel_raises_the_errors_that_celery_expects(broker):
    with Proxy(broker.url) as way, Connection(way.url) as connection:
        channel = connection.channel()
    with pytest.raises(stock.Transport.connection_errors):
        channel.queue_purge(QUEUE)


def test_a_heartbeat_event_does_not_wait_for_a_broker_for_ever(broker):
    with Proxy(broker.url) as way:
        connection = Connection(way.url)
        events = EventDispatcher(connection, buffer_while_offline=False)
        events.send("worker-online", retry=True)
    with pytest.raises(OperationalError):
        events.send("worker-heartbeat", retry=True)
    connection.collect()


def test_a_full_server_still_takes_a_rejected_message(broker):
    sent = message_of(uuid.uuid4())
    with broker.client() as client, Connection(broker.url) as connection:
        client.lpush(QUEUE, sent.as_item)
        client.config_set("maxmemory", 1)
        try:
            receive(connection, 1)[0].reject()
        finally:
            client.config_set("maxmemory", 0)
    with get_broker().dead_messages(5) as (dead,):
        assert (dead.queue, dead.body, dead.headers) == (QUEUE, sent.body, sent.headers)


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
    found = defaults(conf)
    assert found["broker_url"] == for_kombu
    assert (found["broker_use_ssl"] or {}).get("ssl_cert_reqs") == certificate


@pytest.fixture
def program():
    return str(ServerFiles(LocalDirectory(TREE / ".local")).valkey_program())


@pytest.mark.slow
def test_a_server_in_cluster_mode_is_refused(stack, program):
    lab, port = stack.lab, stack.lab.port()
    home = private_directory(lab.directory / "cluster", server_account())
    options = f"--bind {HOST} --port {port} --cluster-enabled yes --cluster-port {lab.port()}"
    with server(lab, "cluster", program, *options.split(), "--dir", str(home)):
        url = f"redis://{HOST}:{port}"
        wait_until(RedisBroker(url).unsupported)
        with pytest.raises(BrokerUnavailable, match="cluster mode"):
            RedisBroker(url).ping()
        worker = stack.add_worker(env={"BROKER_URL": url}, wait=False)
        wait_until(lambda: not worker.is_running)
    assert "cluster mode disabled" in worker.output()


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


@pytest.mark.slow
def test_a_key_of_another_type_stops_only_its_own_queue(stack):
    stack.start(apis=0, dispatchers=0, sandbox=False)
    with stack.lab.broker.client() as client:
        client.set("sekali.scripted.fifo", "of another program")
        wait_until(lambda: stack.workers[0].events("queue_unusable"))
        expect_done_once([accept(label="x")])
        client.delete("sekali.scripted.fifo")
    expect_done_once([accept("scripted.fifo", on="r", label="x")])
