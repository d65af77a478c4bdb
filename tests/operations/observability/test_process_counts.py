"""Counts of many processes are summed, and leave nothing behind."""

import os

import psutil
import pytest
import redis

from operations.observability import process_counts
from operations.observability.process_counts import send
from sekali.conf import conf
from tests.lab.services import ValkeyServer
from tests.lab.waiting import wait_until
from tests.operations.operators.exporter.scrape import Scrape, count_apart

pytestmark = pytest.mark.slow

SERIES = ("sekali_dispatcher_rounds_total",)


@pytest.fixture(autouse=True)
def only_new_counts(locks, monkeypatch):
    """Without what earlier tests have counted, and without the thread that they have started."""
    monkeypatch.setattr(process_counts, "send", lambda: None)
    process_counts._unsent.take()


def count_in_a_child(*, sends: bool) -> None:
    """Fork a process that counts once and ends without any clean-up."""
    pid = os.fork()
    if pid == 0:
        process_counts._unsent.add({SERIES: 1})
        if sends:
            send()
        os._exit(0)
    os.waitpid(pid, 0)


@pytest.mark.release
def test_many_processes_leave_one_series(stack, settings):
    """Each sends its own counts, and not those of its parent. A scrape is as short as before."""
    settings.SEKALI_LOCKS_URL = count_apart(stack)
    url = stack.add_exporter()
    assert stack.exporter is not None
    exporter = psutil.Process(stack.exporter.pid)
    new, files = Scrape(url), exporter.num_fds()
    processes = 100
    process_counts._unsent.add({SERIES: 5})
    for _ in range(processes):
        count_in_a_child(sends=True)
    send()
    with redis.Redis.from_url(conf.LOCKS_URL) as client:
        assert client.keys() == [process_counts.KEY.encode()]
    scrape = Scrape(url)
    assert scrape.sum(*SERIES) == 5 + processes
    # The gauge of problems gains its series in the background, as each check ends.
    before, after = (
        [each for each in one.samples if each.name != "sekali_problems"] for one in (new, scrape)
    )
    assert len(after) == len(before) + 1
    wait_until(lambda: exporter.num_fds() <= files, message="files of the exporter stay open")


def test_a_killed_process_loses_only_what_it_has_not_sent() -> None:
    """The counts of others stay."""
    count_in_a_child(sends=True)
    count_in_a_child(sends=False)
    assert process_counts.totals()[SERIES] == 1


def test_counts_wait_for_a_server_that_is_down(locks: ValkeyServer) -> None:
    """They are sent when it is back."""
    locks.kill()
    process_counts._unsent.add({SERIES: 2})
    send()
    locks.start()
    locks.flush()
    send()
    assert process_counts.totals()[SERIES] == 2
