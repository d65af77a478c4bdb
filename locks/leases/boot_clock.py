"""The clock by which a process knows when its lease ends.

It must also count the time in which the machine sleeps or a virtual machine is suspended,
because the clock of the server does. On Linux ``CLOCK_BOOTTIME`` counts that time,
``CLOCK_MONOTONIC`` does not.
"""

import time

_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


def now() -> float:
    """Return the seconds since a fixed instant, usually the boot. The value never decreases."""
    return time.clock_gettime(_CLOCK)
