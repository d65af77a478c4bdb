"""Messages no worker can handle."""

import json
from typing import Any

import pytest

from operations.models import DeadLetter
from tests.lab.process import members
from tests.lab.waiting import wait_until
from tests.operations.broker.bad_messages import KIND, Bad, everywhere, in_lists
from tests.operations.broker.conftest import Platform

pytestmark = pytest.mark.slow


def expect_letters(count: int) -> list[DeadLetter]:
    wait_until(
        lambda: DeadLetter.objects.count() >= count,
        timeout=20,
        message=f"not all of {count} letters are recorded",
    )
    return list(DeadLetter.objects.order_by("id"))


def holds(letter: DeadLetter, bad: Bad) -> bool:
    """Whether the dead letter has the message unchanged: bytes and headers."""
    body = bytes(letter.body or b"")
    if bad.raw is not None:
        return body == bad.raw
    headers: Any = letter.headers
    # PostgreSQL can store everything but NUL.
    sent = json.loads(json.dumps(bad.headers).replace(r"\u0000", r"\\x00"))
    return body == bad.body != b"" and headers["headers"] == sent


def names_of(bad: Bad, letters: list[DeadLetter]) -> list[str]:
    return [letter.error_type for letter in letters if holds(letter, bad)]


@pytest.mark.req("B8", "C5")
def test_each_becomes_a_dead_letter_and_none_ends_a_worker(platform: Platform) -> None:
    """The dead letter has the message unchanged, and the worker's processes live on."""
    platform.stack.start(apis=0, sandbox=False)
    worker = platform.stack.workers[0]
    platform.works()
    before = members(worker)
    bad = everywhere() + (in_lists() if platform.is_redis else [])
    for message in bad:
        platform.send(message)
    letters = expect_letters(len(bad))
    platform.works()
    wait_until(lambda: platform.count_ready("dead_letter") == 0)  # they leave it after the commit
    assert DeadLetter.objects.count() == len(bad)
    assert members(worker) == before
    assert {message.name: names_of(message, letters) for message in bad} == {
        message.name: [message.error] for message in bad
    }
    assert {letter.queue for letter in letters} == {f"sekali.{KIND}"}
    assert {(letter.category, letter.state) for letter in letters} == {("unroutable", "open")}
