"""What the log, the timeline and the dead letter say about a soft time limit."""

import sys
import threading
from contextlib import suppress

import pytest
from billiard.exceptions import SoftTimeLimitExceeded

from locks.leases.renewal_thread import RenewalThread
from operations import operation
from operations.engine.attempts import safe_points, soft_time_limit
from operations.models import DeadLetter
from operations.operators.diagnostics.figures.history import history
from tests.lab.waiting import PATIENCE
from tests.operations.running.attempts.running import attempt

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]


@pytest.mark.parametrize("style", ["atomic", "plain", "finish"])
def test_a_swallowed_limit_is_done_and_recorded(as_worker, caplog, style):
    @operation("t.rows", atomic=style == "atomic", soft_time_limit=7)
    def rows(claim, slow: bool):
        if slow:
            with suppress(Exception):
                soft_time_limit.expire()
        if style == "finish":
            with claim.fenced():
                claim.finish()

    for slow in (True, False):
        caplog.clear()
        ended = attempt(rows.enqueue(slow))
        (event,) = [each for each in history(ended) if each.what == "attempt ended: done"]
        assert ("interrupted by its soft_time_limit of 7 s" in event.text) == slow
        logged = [each for each in caplog.records if each.msg == "soft_time_limit_exceeded"]
        assert [(each.operation_id, each.seconds) for each in logged] == [(str(ended.pk), 7)] * slow


def test_the_dead_letter_names_the_option(as_worker):
    slow = operation("t.slow", soft_time_limit=7, max_retries=0)(soft_time_limit.expire)
    assert attempt(slow.enqueue()).state == "dead"
    message = DeadLetter.objects.get().message
    assert "soft_time_limit of 7 s" in message
    assert " time_limit" in message


def test_no_exception_is_injected_into_a_finalizer_which_would_ignore_it():
    suitable = []

    class Finalized:
        def look(self):
            suitable.append(safe_points.suits_other_threads(sys._getframe(), insist=True))

        def __del__(self):
            self.look()

    Finalized().look()
    assert suitable == [True, False]


@pytest.mark.parametrize("method", ["add", "remove"])
def test_an_interrupted_handler_leaves_the_renewal_of_leases_unlocked(method):
    """Python can raise at the start of any function, such as ``Condition.__exit__()``."""
    ended = threading.Event()
    renewer = RenewalThread(lambda items: [(item, None) for item in items], at_end=ended.set)
    renewer.add("a", 600)

    def interrupt(frame, event, _):
        if event == "call" and frame.f_code.co_name == "__exit__":
            raise SoftTimeLimitExceeded

    with suppress(SoftTimeLimitExceeded):
        sys.setprofile(interrupt)
        renewer.add("a", 600) if method == "add" else renewer.remove("a")
        sys.setprofile(None)
    renewer.add("a", 0)
    assert ended.wait(PATIENCE)
