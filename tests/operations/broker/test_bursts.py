"""A long loop of ``enqueue`` publishes in groups."""

import threading
import uuid

import pytest

from operations.broker import bursts, get_broker
from operations.observability import logs
from operations.states import Envelope
from tests.lab.scripts import run_script
from tests.lab.waiting import wait_until
from tests.operations.broker.bad_messages import KIND


@pytest.fixture(autouse=True)
def due(monkeypatch):
    """No burst ends by itself, and groups wait for this event."""
    due, send, before = threading.Event(), bursts._Burst._send_held, set(threading.enumerate())
    monkeypatch.setattr(bursts, "GAP", 600)
    monkeypatch.setattr(bursts, "_current", threading.local())
    monkeypatch.setattr(bursts._Burst, "_send_held", lambda burst: due.wait() and send(burst))
    yield due
    due.set()
    wait_until(lambda: all(thread.daemon for thread in set(threading.enumerate()) - before))


def publish(count):
    ids = [uuid.uuid4() for _ in range(count)]
    for id in ids:
        bursts.publish(Envelope(id, KIND))
    return ids


def ready():
    return get_broker().count_ready(KIND)


def test_only_a_long_burst_is_held_back(platform, due):
    publish(130)
    wait_until(lambda: ready() == 100)
    due.set()
    wait_until(lambda: ready() == 130)


def test_each_message_is_sent_once_in_order_with_its_request_id(broker, due, monkeypatch):
    monkeypatch.setattr(bursts, "INTERVAL", 0)
    due.set()
    ids = []
    with logs.context(request_id="import"):
        for _ in range(4):
            ids.extend(publish(300))
            wait_until(lambda: ready() == len(ids))
    taken = get_broker().take(KIND)
    assert [(each.id, each.request_id) for each in taken] == [(str(id), "import") for id in ids]


def test_a_pause_ends_a_burst(broker, monkeypatch):
    monkeypatch.setattr(bursts, "GAP", -1)
    publish(130)
    assert ready() == 130


def test_nothing_overtakes_held_messages_after_a_pause(broker, due, monkeypatch):
    ids = publish(130)
    monkeypatch.setattr(bursts, "GAP", -1)
    ids += publish(2)
    due.set()
    wait_until(lambda: ready() == 132)
    assert [uuid.UUID(message.id) for message in get_broker().take(KIND)] == ids


def test_separate_requests_are_no_burst(broker):
    for number in range(130):
        with logs.context(request_id=number):
            publish(1)
    assert ready() == 130


def test_without_a_thread_the_caller_publishes(broker, monkeypatch):
    def refuse(_):
        raise RuntimeError("can't start new thread")

    publish(100)
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        publish(30)
    assert ready() == 130


def test_an_outage_leaves_the_group_to_the_dispatcher(broker, due):
    publish(130)
    broker.kill()
    due.set()
    wait_until(lambda: get_broker().paused)


SCRIPT = f"""
import atexit, os, uuid, django
from multiprocessing import get_context
django.setup()
from operations.broker import bursts
from operations.states import Envelope
bursts.GAP, bursts.INTERVAL = 600, 0.5

def publish(count):
    for _ in range(count):
        bursts.publish(Envelope(uuid.uuid4(), "{KIND}"))
"""


@pytest.mark.parametrize(
    "program",
    [
        "publish(130)",
        "atexit.register(publish, 130)",
        "publish(120); os.wait() if os.fork() else publish(10)",
        "os.wait() if os.fork() else (publish(130), os._exit(0))",
        f"get_context('spawn').Pool(1).apply(exec, [{SCRIPT + 'publish(130)'!r}, {{}}])",
    ],
    ids=["return", "atexit", "fork", "_exit", "pool"],
)
def test_a_program_sends_everything_before_it_exits(broker, program):
    done = run_script(SCRIPT + program)
    assert (done.returncode, ready()) == (0, 130), done.stderr
