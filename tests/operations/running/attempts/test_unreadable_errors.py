"""An attempt gets its ending, however badly its exception behaves."""

import pytest

from operations import Refused, operation
from tests.operations.running.attempts.running import attempt, failures

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "broker")]


class Mute(Exception):
    def __str__(self):
        return self.missing


class Incomplete(Refused):
    def __init__(self):
        pass


class Proxying(Exception):
    def __getattr__(self, name):
        raise AttributeError(name) if name.startswith("_") else KeyError(name)


def wrapped():
    error = ValueError("outer")
    error.__cause__ = Mute()
    return error


@pytest.mark.parametrize(
    ("error", "name", "text"),
    [
        (Mute, "Mute", "<str() of Mute failed>"),
        (wrapped, "ValueError", "outer"),
        (lambda: Proxying("text"), "Proxying", "text"),
        (Incomplete, "Incomplete", "The error cannot be described"),
    ],
)
def test_it_becomes_a_dead_letter(error, name, text):
    @operation("t.unreadable", max_retries=0)
    def work():
        raise error()

    assert attempt(work.enqueue()).state == "dead"
    ((error_type, message),) = failures()
    assert (error_type, message[: len(text)]) == (name, text)


def test_a_handler_can_catch_it_from_a_step():
    def fail():
        raise Mute

    @operation("t.caught", atomic=False)
    def work(claim):
        try:
            claim.step("first", fail)
        except Mute:
            claim.step("fallback", int)

    assert attempt(work.enqueue()).state == "done"
