"""What a failed handler held is freed when its attempt ends, without the garbage collector.

An idle worker allocates too little for the collector to run, so a cycle would stay for hours.
"""

import gc
import logging
import weakref
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta

import pytest

from operations import Claim, NotReady, Refused, operation
from operations.engine.attempts.executor import execute

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "broker", "locks", "own_kinds")]

held = []


class Document:
    def __init__(self):
        held.append(weakref.ref(self))


def fail(error=ValueError):
    document = Document()  # noqa: F841
    raise error


def plain() -> None:
    fail()


def refused() -> None:
    fail(Refused("too_large", "It is too large."))


def deferred() -> None:
    fail(NotReady(60))


def chained() -> None:
    try:
        fail()
    except ValueError as error:
        raise ExceptionGroup("all failed", [error]) from None


@dataclass(frozen=True)
class FrozenError(Exception):
    pass


def frozen() -> None:
    try:
        fail(FrozenError)
    except FrozenError as error:
        raise ValueError from error


def in_step(claim: Claim) -> None:
    claim.step("convert", fail)


def caught_in_step(claim: Claim) -> None:
    with suppress(ValueError):
        claim.step("convert", fail)
    claim.step("apologize", list)


def sleeping(claim: Claim) -> None:
    document = Document()  # noqa: F841
    claim.sleep("rest", timedelta(hours=1))


async def coroutine() -> None:
    fail()


@pytest.fixture(autouse=True)
def no_collector():
    held.clear()
    logging.disable()  # pytest keeps the records with their errors
    gc.disable()
    yield
    gc.enable()
    logging.disable(logging.NOTSET)


@pytest.mark.parametrize(
    ("handler", "atomic"),
    [
        *((each, True) for each in (plain, refused, deferred, chained, frozen)),
        *((each, False) for each in (plain, in_step, caught_in_step, sleeping, coroutine)),
    ],
)
def test_a_failed_handler_leaves_nothing_in_the_worker(handler, atomic):
    handle = operation("convert", max_retries=0, atomic=atomic)(handler).enqueue()
    execute(handle.id, "convert", process="test/1.1")
    assert [each() for each in held] == [None]
