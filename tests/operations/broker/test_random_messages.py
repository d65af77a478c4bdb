"""Random bytes in every queue."""

import random

import pytest

from operations.models import DeadLetter
from tests.lab.waiting import wait_until
from tests.operations.broker.bad_messages import Bad, everywhere
from tests.operations.broker.conftest import Platform, task_queues

pytestmark = pytest.mark.slow

ROUNDS = 2


def garbled(chance: random.Random, good: Bad) -> Bad:
    """A message with some changed bytes, or made of random ones."""
    if chance.random() < 0.5:
        return Bad("random", "", chance.randbytes(chance.randrange(1, 300)), {"task": "x"})
    content = bytearray(good.body or b"{}")
    for _ in range(chance.randrange(1, 4)):
        content[chance.randrange(len(content))] = chance.randrange(256)
    return Bad("garbled", "", bytes(content), good.headers)


@pytest.mark.in_ci("redis")
@pytest.mark.new_database
def test_random_bytes_in_any_queue_end_no_worker(platform: Platform) -> None:
    """Each message becomes a dead letter, and the work goes on."""
    chance = random.Random(1)
    platform.stack.start(apis=0, sandbox=False)
    worker = platform.stack.workers[0]
    platform.works()
    members = {child.pid for child in worker.children()}
    for queue in task_queues() * ROUNDS:
        bad = garbled(chance, chance.choice(everywhere()))
        if platform.is_redis and chance.random() < 0.5:
            bad = Bad("raw", "", raw=garbled(chance, Bad("", "", bad.as_item)).body)
        platform.send(bad, queue)
    wait_until(
        lambda: DeadLetter.objects.count() == len(task_queues()) * ROUNDS,
        timeout=30,
        message="not every message is recorded",
    )
    platform.works()
    assert {child.pid for child in worker.children()} == members
