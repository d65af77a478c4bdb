"""Starts the threads that use the database, also in a worker that a test suite has embedded."""

from typing import Any

from celery import bootsteps

from operations.celery.caller import left_out
from operations.celery.main import flushing
from sekali.current_test import current_test

#: Seconds between two checks whether a test has stored a call.
_POLL = 0.1


class DatabaseStep(bootsteps.StartStopStep):
    """Waits for the first stored call, if the worker starts outside a test with database access.

    Until then, Django's settings may still name the development database.
    """

    def begin(self, parent: Any) -> None:
        raise NotImplementedError

    def start(self, parent: Any) -> None:
        if current_test():
            flushing.install()
        if left_out.are_queries_forbidden():
            self._begin_after_first_call(parent)
        else:
            self.begin(parent)

    def _begin_after_first_call(self, parent: Any) -> None:
        if left_out.has_stored:
            self.begin(parent)
        else:
            parent.timer.call_after(_POLL, self._begin_after_first_call, (parent,))
