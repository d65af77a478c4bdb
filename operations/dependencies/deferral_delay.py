"""How long a task or operation is deferred when it may not call a dependency.

The delays are random within a range, so that work deferred together doesn't all come back at once.
"""

import random

#: The longest delay in seconds, before jitter, while the dispatcher holds work back for the
#: dependency.
PACED_DELAY = 2.0
#: The seconds to which the delay grows, before jitter, if the dispatcher doesn't hold the work
#: back.
UNPACED_DELAY = 30.0
#: The average delay in seconds if too many of the worker's attempts are already calling the
#: dependency.
FULL_BULKHEAD_DELAY = 1.0


def delay_until_allowed(wait: float, waited: float, *, paced: bool) -> float:
    """Return the seconds to defer work that the circuit breaker or the retry budget rejects.

    :param wait: seconds until a call to the dependency may be allowed
    :param waited: seconds since the work was first deferred
    :param paced: the dispatcher sends the work only when a call may be allowed. The delay is then
        short, so that the work starts soon after the dependency recovers. Otherwise the delay grows
        with ``waited``, so that thousands of deferrals don't keep the workers busy
    """
    delay = min(wait, PACED_DELAY) if paced else max(wait, min(UNPACED_DELAY, waited / 2))
    return max(delay, 0.5) * random.uniform(1, 1.5)  # noqa: S311


def delay_after_full_bulkhead() -> float:
    """Return the seconds to defer work because too many attempts are calling the dependency.

    The delay doesn't grow, because there is soon room again, which other work would take first.
    """
    return FULL_BULKHEAD_DELAY * random.uniform(0.5, 1.5)  # noqa: S311
