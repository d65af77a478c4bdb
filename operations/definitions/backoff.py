"""How long to wait before the next attempt.

The delays come from the option ``retry_backoff``. By default they are 5 s, 15 s, 45 s and 2 min,
from the setting ``SEKALI_RETRY_BACKOFF``.
"""

import random
from collections.abc import Sequence

#: Jitter makes a delay longer by up to this fraction, never shorter. Calls that failed together are
#: then retried at different times.
JITTER = 0.25
#: The cap on a delay that doubles with each retry, in seconds.
LONGEST = 600.0


def delay_before_retry(backoff: Sequence[float] | float, retry: int, *, jitter: bool) -> float:
    """How long to wait before a retry, in seconds.

    :param backoff: delays in seconds, of which the last one repeats; or a factor that doubles, as
        Celery's ``retry_backoff``
    :param retry: number of the retry; 1 is the first
    """
    if isinstance(backoff, int | float):
        delay = min(LONGEST, float(backoff) * 2.0 ** min(retry - 1, 100))
    else:
        delay = float(backoff[min(retry, len(backoff)) - 1])
    return delay * (1.0 + random.uniform(0, JITTER)) if jitter else delay  # noqa: S311
