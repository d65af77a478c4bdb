"""A newer version replaces the older one, and the other way round, process by process."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest

from operations.models import Attempt, DeadLetter, Operation
from tests.lab.brokers import Platform
from tests.lab.buyers import Buyers
from tests.lab.newer_version.accepting import NEWER, accept_newer
from tests.lab.process import Process
from tests.lab.processes import Stack
from tests.lab.proxy import Proxy
from tests.lab.scripted.models import Effect
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.release

#: The newer version has one more kind, and another payload for the kind that clients use.
NEW = {**NEWER, "SCRIPTED_REVISION": "2"}
OLD = {"EXTRA_APPS": "tests.lab.scripted", "SCRIPTED_REVISION": "1"}


def deploy(process: Process, version: Mapping[str, str]) -> None:
    """End a process in order, and start it with another version of the code."""
    process.terminate()
    process.command = replace(process.command, env={**process.command.env, **version})
    process.start()


@contextmanager
def distant_buyers(stack: Stack) -> Iterator[Buyers]:
    """They send over a slow network. At full speed they would take the CPU from the deploy."""
    first, second = stack.api_urls
    with Proxy(first) as one, Proxy(second) as other:
        for way in (one, other):
            way.delay(0.1)
        buyers = Buyers(SimpleNamespace(api_urls=[one.url, other.url]))
        with buyers.sending(2):
            yield buyers


@pytest.mark.new_database
@pytest.mark.timeout(900)
def test_versions_replace_each_other_under_load(platform: Platform) -> None:
    """Forwards and back. No request is lost, done twice or answered by 5xx.

    What only the newer version can do waits until it comes again.
    """
    stack = platform.stack
    # With the short grace of other tests, a slow machine would have attempts interrupted.
    stack.env |= {**OLD, "SEKALI_RATE_LIMIT": "100000", "SEKALI_SHUTDOWN_GRACE": "20"}
    stack.start(apis=2, workers=2, sandbox=False)
    forwards = [*stack.workers, *stack.dispatchers, *stack.apis]
    newer = []
    with distant_buyers(stack) as buyers:
        buyers.go_on(10)
        for version, order in ((NEW, forwards), (OLD, forwards[::-1])):
            for process in order:
                deploy(process, version)
                newer.append(str(accept_newer()))
            buyers.go_on(10)

    assert set(buyers.statuses) <= {200, 202}, buyers.statuses
    stack.add_dispatcher(env=NEW, wait=False)
    stack.add_worker(env=NEW)
    accepted = [*buyers.ids, *newer]
    done = Operation.objects.filter(pk__in=accepted, state="done")
    wait_until(lambda: done.count() == len(accepted), message="some are lost", every=0.2)
    assert Operation.objects.count() == Effect.objects.count() == len(accepted)
    assert set(Operation.objects.values_list("payload_revision", flat=True)) == {1, 2}
    assert set(Attempt.objects.values_list("outcome", flat=True)) == {"done"}
    assert not DeadLetter.objects.exists()
