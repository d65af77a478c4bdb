"""A forked process sends its own events to Sentry, and none of its parent's."""

import json
import subprocess
import sys

import pytest

from deploy.local import TREE
from tests.lab.receiver import receiver
from tests.lab.waiting import PATIENCE

pytestmark = pytest.mark.slow

# In a process of its own, since the SDK changes global state for good.
HOST = """
import json, os, sys, threading
import sentry_sdk

dsn, variant = sys.argv[1:]
if variant != "without Sekali":
    import operations.observability.traces

class Own(sentry_sdk.Transport):
    def capture_envelope(self, envelope):
        pass

sentry_sdk.init(dsn, default_integrations=False, transport=Own if variant == "own" else None)
client = sentry_sdk.get_client()
inherited, is_busy, may_send = client.transport, threading.Event(), threading.Event()
if variant != "own":
    inherited._worker.submit(lambda: (is_busy.set(), may_send.wait()))
    is_busy.wait()
sentry_sdk.capture_message("parent")
if os.fork() == 0:
    sentry_sdk.capture_message("child")
    sentry_sdk.flush(1 if variant == "without Sekali" else 60)
    is_kept = client.transport is inherited
    is_monitored = client.monitor.transport is client.transport
    print(json.dumps({"is_kept": is_kept, "is_monitored": is_monitored}), flush=True)
    os._exit(0)
os.wait()
may_send.set()
sentry_sdk.flush(60)
"""


def fork(lab, variant):
    with receiver(lab.port()) as sentry:
        command = [sys.executable, "-c", HOST, sentry.env["SENTRY_DSN"], variant]
        output = subprocess.check_output(command, cwd=TREE, timeout=PATIENCE)
    return json.loads(output), sorted(each["message"] for each in sentry.sentry_items("event"))


def test_an_unsent_event_stays_with_the_parent(lab):
    assert fork(lab, "default") == ({"is_kept": False, "is_monitored": True}, ["child", "parent"])
    # The negative control.
    assert fork(lab, "without Sekali")[1].count("parent") == 2


def test_a_transport_without_a_thread_is_kept(lab):
    assert fork(lab, "own") == ({"is_kept": True, "is_monitored": True}, [])
