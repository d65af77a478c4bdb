"""Keeps account of what was sent and which processes were killed, and checks the runs."""

from collections import defaultdict

import pytest

from tests.lab.waiting import wait_until


class Drill:
    def __init__(self, shop):
        self.shop = shop
        self.expected = set()
        self.killed = set()

    def send(self, expression, **env):
        """Send work with an expression of ``shop.load``."""
        self.expected.update(self.shop.evaluate("shop.load", expression, **env))

    def starts(self):
        """By name: the process of each run."""
        found = defaultdict(list)
        for name, pid in self.shop.notes("start"):
            found[name].append(pid)
        return dict(found)

    def wait_for_start(self, *names):
        wait_until(lambda: self.starts().keys() >= set(names), message=f"{names} do not start")

    def kill_worker(self, worker):
        worker.stop()  # so that it starts no child that this list lacks
        self.killed |= {worker.pid, *(child.pid for child in worker.children())}
        worker.kill()

    def kill_child(self, child):
        self.killed.add(child.pid)
        child.kill()

    def missing(self):
        return sorted(self.expected - {name for name, _ in self.shop.notes("end")})

    def repeated(self):
        """The names that ran again although no process was killed under them."""
        return sorted(
            name
            for name, pids in self.starts().items()
            if len(pids) - sum(pid in self.killed for pid in pids) > 1
        )

    def wait_for_ends(self, timeout=0):
        try:
            wait_until(lambda: not self.missing(), timeout)
        except AssertionError:
            raise AssertionError(f"these never ran to their end: {self.missing()}") from None

    def check(self, timeout=0):
        """Nothing is lost, and nothing ran twice without a lost worker."""
        self.wait_for_ends(timeout)
        self.shop.wait_until_settled()
        # A duplicate that is still in the queue would be taken before this call.
        self.send(f"single('last-{len(self.expected)}')")
        self.wait_for_ends()
        self.shop.wait_until_settled()
        assert self.repeated() == []
        assert self.starts().keys() == self.expected
        assert {state for _, state in self.shop.stored_calls()} <= {"done"}

    def chord_result(self, prefix):
        return self.shop.evaluate("mysite", f"app.AsyncResult('{prefix}-chord').get()")


@pytest.fixture(params=["redis", "rabbitmq"])
def new_drill(request, new_shop, broker):
    """Makes a drill, whose ``wipe()`` deletes all that the broker has."""
    url, wipe = broker.url, broker.flush
    if request.param == "rabbitmq":
        rabbit = request.getfixturevalue("rabbit_server")
        url, wipe = rabbit.url, rabbit.wipe
        wipe()

    def make(stage="durable", **env):
        drill = Drill(new_shop(stage, BROKER_URL=url, EARLY_RESEND="1", **env))
        drill.wipe = wipe
        return drill

    return make
