"""One worker lives through many faults, and must then keep the same promises as a new one.

Most other drills start a fresh worker, and so miss what an earlier fault leaves behind in it.
"""

import json
from contextlib import ExitStack, contextmanager

import psycopg
import pytest

from tests.lab.brokers import rabbit_server
from tests.lab.closed_port import CLOSED_PORT
from tests.lab.proxy import Proxy
from tests.lab.receiver import receiver
from tests.lab.waiting import wait_until
from tests.own_worker.drill import Drill

# Sentry patches Celery before the worker is imported.
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("cold_starts")]

__all__ = ["rabbit_server"]

CHILDREN = 2
#: Tracing stays off, because any later report would push out an event that a child holds back.
SENTRY = """
if "SENTRY_DSN" in os.environ:
    import sentry_sdk

    sentry_sdk.init()
"""
#: Evaluates each expression that the test writes to a file. This saves starting a process for each.
CALLER = """
import django
django.setup()
from pathlib import Path
from itertools import count
from operations import Handle
from shop.aging import *
from shop.load import *
from shop.notes import read_notes, wait_for

print("Calling")
for number in count():
    asked = wait_for(lambda: [each for each in read_notes() if each[0] == "ask"][number:])
    note("reply", eval(asked[0][1]))
"""


@contextmanager
def cut(proxy, url):
    """Reset every connection through the proxy during the block."""
    proxy.lead_to(f"tcp://127.0.0.1:{CLOSED_PORT}")
    proxy.reset_all()
    yield
    proxy.lead_to(url)


class AgedWorker(Drill):
    """A worker that reaches the broker and the database through proxies, and reports to Sentry."""

    def __init__(self, shop, wires, sentry, pool):
        super().__init__(shop)
        self.sentry, self.has_children = sentry, pool == "prefork"
        self.broker = wires.enter_context(Proxy(shop.env["BROKER_URL"]))
        self.database = wires.enter_context(Proxy(shop.database))
        shop.project.append("caller.py", CALLER)
        shop.project.append("mysite/settings.py", SENTRY)
        shop.project.start("caller.py", ready="Calling")
        self.worker = shop.worker(
            f"-c {CHILDREN} -P {pool} -I shop.aging --without-gossip",
            BROKER_URL=self.broker.url,
            PGPORT=str(self.database.port),
            SENTRY_DSN=sentry.env["SENTRY_DSN"],
        )

    def call(self, expression):
        number = len(self.shop.notes("reply"))
        self.shop.project.append("notes", json.dumps(["ask", expression]))
        return wait_until(lambda: self.shop.notes("reply")[number:])[0][0]

    def send(self, expression):
        self.expected.update(self.call(expression))

    def logged(self, text):
        return self.worker.output().count(text)

    def column(self, query):
        with psycopg.connect(self.shop.database) as session:
            return [value for (value,) in session.execute(query)]

    def reported(self):
        """Return the type and the text of each exception that Sentry has received."""
        events = [each for each in self.sentry.sentry_items("event") if "exception" in each]
        errors = [each["exception"]["values"][-1] for each in events]
        return [f"{error['type']}: {error['value']}" for error in errors]

    def wait_for_report(self, text):
        wait_until(lambda: text in " ".join(self.reported()), message=f"Sentry lacks {text}")

    def wait_for_children(self, count):
        wait_until(lambda: len(self.shop.notes("child")) == count)

    # What makes a worker old

    def reconnect(self, name):
        before = self.logged("Connected to ")
        if self.broker.url.startswith("redis"):  # only a worker that waits there notices a reset
            seen = len(self.broker.requests)
            wait_until(lambda: b"BRPOP" in b"".join(self.broker.requests[seen:]))
        self.broker.reset_all()
        wait_until(lambda: self.logged("Connected to ") > before)
        self.send(f"single({name!r})")
        self.wait_for_ends()
        self.shop.wait_until_settled()

    def outlast_the_database(self):
        self.send("single('outlasts', gate='down')")
        self.wait_for_start("outlasts")
        with cut(self.database, self.shop.database):
            self.shop.open("down")
            wait_until(lambda: self.logged("attempt_not_settled"))
            wait_until(lambda: self.logged("node_not_recorded"))
        self.shop.wait_until_settled()

    def report_a_lost_call(self):
        """The main process then has a thread of Sentry's, and a connection to Sentry."""
        self.call("crash.delay().id")
        self.wait_for_report("WorkerLost")
        self.wait_for_children(CHILDREN + 1)

    def replace_children(self):
        before = len(self.shop.notes("child"))
        for child in self.worker.children():
            self.kill_child(child)
        self.wait_for_children(before + CHILDREN)

    # What it must still do

    def check_failure(self):
        """The first event of a new child reaches Sentry, and the errback runs once."""
        self.call("fail.apply_async(['a bug'], link_error=errback.s()).id")
        self.wait_for_report("ValueError: a bug")
        self.shop.wait_until_settled()
        assert self.shop.notes("errback") == [["ValueError('a bug')"]]

    def check_lease(self):
        self.call("[debit.delay(name).id for name in 'ab']")
        wait_until(lambda: self.column("SELECT 1 FROM operations_operation WHERE deferrals > 0"))
        self.shop.open("debited")
        self.shop.wait_until_settled()
        assert [step for step, _ in self.shop.notes("lease")] == ["taken", "freed"] * 2

    def check_killed_transaction(self):
        before = len(self.shop.notes("child"))
        self.call("book.delay('booked').id")
        self.expected.add("after-booked")
        self.wait_for_children(before + 1)
        self.shop.wait_until_settled()
        assert self.column("SELECT name FROM auth_group").count("booked") == 1

    def check_waiting_fork(self):
        """A fork that waits for a slow receiver delays no message, result or time limit."""
        before = len(self.shop.notes("child"))
        self.call("Handle(work.apply_async(['cancelled'], countdown=3600).id).cancel()")
        wait_until(lambda: self.shop.notes("alerting"))
        self.call("crash.delay().id")
        wait_until(lambda: self.shop.stored_calls()["shop.aging.crash", "dead"] == 2)
        self.call("hang.delay().id")
        wait_until(lambda: self.logged("SoftTimeLimitExceeded"), message="the loop is blocked")
        assert len(self.shop.notes("child")) == before
        self.shop.open("alerted")
        self.wait_for_children(before + 1)

    def check_calls(self, wipe):
        """Each committed call runs once, also if the broker loses its message."""
        self.call("roll_back_a_call()")
        with cut(self.broker, self.shop.env["BROKER_URL"]):
            self.send("single('without-message')")
            wipe()
        self.send("mixed('old')")
        self.wait_for_ends()
        self.shop.wait_until_settled()
        assert self.repeated() == []
        assert self.starts().keys() == self.expected


@pytest.mark.in_ci("redis-prefork")
@pytest.mark.parametrize(
    ("transport", "pool"),
    [("redis", "prefork"), ("rabbitmq", "prefork"), ("redis", "threads"), ("redis", "gevent")],
)
def test_an_old_worker_keeps_its_promises(request, new_shop, lab, broker, transport, pool):
    url, wipe = broker.url, broker.flush
    if transport == "rabbitmq":
        rabbit = request.getfixturevalue("rabbit_server")
        url, wipe = rabbit.url, rabbit.wipe
        wipe()
    shop = new_shop("durable", BROKER_URL=url, EARLY_RESEND="1", SEKALI_PARK_DELAY="0.2")
    with ExitStack() as wires:
        old = AgedWorker(shop, wires, wires.enter_context(receiver(lab.port())), pool)
        old.reconnect("first-reconnection")
        old.outlast_the_database()
        if old.has_children:
            old.report_a_lost_call()
            old.replace_children()
        old.reconnect("second-reconnection")

        old.check_failure()
        old.check_lease()
        if old.has_children:
            old.check_killed_transaction()
            old.check_waiting_fork()
        old.check_calls(wipe)
        assert old.worker.terminate() == 0

    unfinished = {call: count for call, count in shop.stored_calls().items() if call[1] != "done"}
    expected, errors = {("shop.aging.fail", "dead"): 1}, ["ValueError"]
    if old.has_children:
        expected |= {
            ("shop.aging.crash", "dead"): 2,
            ("shop.aging.hang", "dead"): 1,
            ("shop.tasks.work", "cancelled"): 1,
        }
        errors += ["SoftTimeLimitExceeded", "WorkerLost", "WorkerLost"]
    assert unfinished == expected
    assert sorted(each.partition(":")[0] for each in old.reported()) == sorted(errors)
    assert not old.logged("fork_not_safe")
