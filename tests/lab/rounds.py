"""A dispatcher whose clock moves only between its rounds, so that a minute takes a second."""

import time
from unittest import mock

from django.test import override_settings

from operations.calling.schedules import declared
from operations.celery.dispatcher import dispatching

_AS_IN_PRODUCTION = {
    "SEKALI_DISPATCH_INTERVAL": 0.5,
    "SEKALI_LOST_MESSAGE_INTERVAL": 5,
    "SEKALI_PARK_DELAY": 3,
}


def run_rounds(dispatcher, script):
    """Make a round for each ``yield`` of the script, which gets the pause that follows that round.

    The clock of the database runs as usual. Housekeeping follows that clock, and is left out.
    """
    clock = time.monotonic() // 1

    def now():
        return clock

    def stopping(pause):
        nonlocal clock
        try:
            script.send(pause)
        except StopIteration:
            return True
        clock += pause
        return False

    with (
        override_settings(**_AS_IN_PRODUCTION),
        mock.patch.object(time, "monotonic", now),
        mock.patch.object(dispatching, "_memory", dispatching._Memory()),
        mock.patch.object(declared, "CHORES", {}),
    ):
        next(script)
        dispatcher.run(stopping)


def rounds_of(seconds):
    """A part of a script: the rounds of so many seconds, each with the usual pause."""
    for _ in range(round(2 * seconds)):
        assert (yield) == 0.5
