"""Each message in the dead letter queue is recorded in the table once."""

import uuid
from collections.abc import Iterator
from datetime import timedelta

import pytest
from django.db.models.functions import Now

from operations.models import DeadLetter, Operation
from tests.lab.accepting import accept
from tests.lab.crash import Crash
from tests.lab.suites import in_ci_on
from tests.lab.waiting import wait_until
from tests.operations.broker.bad_messages import KIND, Bad, everywhere, message_of
from tests.operations.broker.conftest import Platform

pytestmark = pytest.mark.slow

LETTERS = 45


def garbage(count: int, *, alike: bool = False) -> Iterator[Bad]:
    for n in range(count):
        yield Bad(f"garbage {n}", "NoTask", b"x" if alike else b"%d" % n)


def letters() -> int:
    return DeadLetter.objects.filter(category="unroutable").count()


@pytest.mark.release
@pytest.mark.new_database
def test_messages_wait_while_no_dispatcher_runs(platform: Platform) -> None:
    platform.stack.start(apis=0, sandbox=False, dispatchers=0)
    for bad in garbage(LETTERS):
        platform.send(bad)
    wait_until(lambda: platform.count_ready("dead_letter") == LETTERS, timeout=20)
    assert letters() == 0
    platform.stack.add_dispatcher()
    # RabbitMQ does not count messages that are being recorded as ready.
    wait_until(lambda: letters() == LETTERS, timeout=20)
    wait_until(lambda: platform.count_ready("dead_letter") == 0, timeout=20)


@pytest.mark.new_database
@pytest.mark.req("C5")
@pytest.mark.parametrize("point", ["letters.read", "letters.stored"])
@in_ci_on("redis")
def test_a_dispatcher_is_killed_while_it_records(platform: Platform, point: str) -> None:
    """Before it stores the messages, and before it removes them from the queue."""
    crash = Crash(platform.stack)
    platform.stack.start(apis=0, sandbox=False, dispatchers=0)
    for bad in garbage(LETTERS):
        platform.send(bad)
    wait_until(lambda: platform.count_ready("dead_letter") == LETTERS, timeout=20)
    for _ in range(2):
        crash.arm(point)
        dispatcher = platform.stack.add_dispatcher(wait=False)
        crash.wait(point)
        wait_until(lambda process=dispatcher: not process.is_running)
    platform.stack.add_dispatcher()
    wait_until(lambda: platform.count_ready("dead_letter") == 0, timeout=20)
    wait_until(lambda: letters() == LETTERS, timeout=10)


@pytest.mark.release
@pytest.mark.new_database
def test_several_dispatchers_record_each_message_once(platform: Platform) -> None:
    """Also messages with the same bytes."""
    platform.stack.start(apis=0, sandbox=False, dispatchers=0)
    for bad in garbage(LETTERS, alike=True):
        platform.send(bad)
    wait_until(lambda: platform.count_ready("dead_letter") == LETTERS, timeout=20)
    for _ in range(3):
        platform.stack.add_dispatcher(wait=False)
    wait_until(lambda: platform.count_ready("dead_letter") == 0, timeout=20)
    wait_until(lambda: letters() == LETTERS, timeout=10)


@pytest.mark.in_ci("redis")
def test_a_dead_message_of_a_pending_operation_is_sent_again(platform: Platform) -> None:
    """It becomes no dead letter, since only the message has failed."""
    platform.stack.start(apis=0, sandbox=False, workers=0, dispatchers=1)
    id = accept(KIND)
    platform.send(message_of(id), "dead_letter")
    wait_until(lambda: Operation.objects.get(pk=id).deferrals >= 1, timeout=15)
    wait_until(lambda: platform.count_ready("dead_letter") == 0)
    platform.stack.add_worker()
    wait_until(lambda: Operation.objects.get(pk=id).state == "done", timeout=15)
    assert letters() == 0


@pytest.mark.in_ci("redis")
@pytest.mark.new_database
def test_one_whose_messages_fail_for_too_long_dies_and_the_next_one_gets_its_message(
    platform: Platform,
) -> None:
    """At once, and not only when the dispatcher finds it lost."""
    platform.stack.start(apis=0, sandbox=False, workers=0, dispatchers=0)
    first, second = (accept(KIND, publish=False, on="r") for _ in range(2))
    long_ago = Now() - timedelta(days=1)
    Operation.objects.filter(pk=first).update(deferred_since=long_ago)
    platform.send(message_of(first), "dead_letter")
    platform.stack.add_dispatcher()
    wait_until(lambda: Operation.objects.get(pk=first).state == "dead", timeout=15)
    wait_until(lambda: platform.count_ready(KIND) >= 2, timeout=8)
    assert not Operation.objects.get(pk=second).parked


@pytest.mark.in_ci("redis")
def test_text_that_postgresql_cannot_store_is_escaped(platform: Platform) -> None:
    """NUL in headers and names."""
    platform.stack.start(apis=0, sandbox=False, workers=0)
    odd = {"task": "a\x00b", "id": str(uuid.uuid4()), "note": ["\x00", {"\x00": 1.5}]}
    platform.send(Bad("odd", "UnknownTask", everywhere()[0].body, odd), "dead_letter")
    wait_until(lambda: letters() == 1, timeout=15)
    assert DeadLetter.objects.get().kind == "a\\x00b"
