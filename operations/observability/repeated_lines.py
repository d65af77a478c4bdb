"""Outages are logged when they begin, and then less and less often."""

import logging
import time

#: The events that are logged each time that a server can't be reached.
OUTAGES = frozenset(
    {
        "broker_unavailable",
        "broker_unreachable",
        "cache_unavailable",
        "database_unavailable",
        "publishing_paused",
        "rate_limits_suspended",
        "shared_breakers_unavailable",
        "worker_not_announced",
    }
)
#: Seconds until the same line may be logged again: the first pause, then twice as long each time.
FIRST_PAUSE, LAST_PAUSE = 5.0, 300.0


class RepeatedLines(logging.Filter):
    """Drops repeated lines about an outage during a pause that doubles each time.

    The next line that passes has the number of dropped lines in its field ``repeated``.
    """

    def __init__(self) -> None:
        super().__init__()
        #: For each logger, event and reason: when the line may be logged again, the current pause,
        #: and how many lines were dropped.
        self._pauses: dict[tuple[str, str, str], tuple[float, float, int]] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        event = record.msg if isinstance(record.msg, str) else ""
        if record.name == "celery.beat" and record.levelno >= logging.ERROR:
            # Keep only the first line, since beat appends the stack to its message.
            event = record.getMessage().partition("\n")[0]
            record.msg, record.args = event, None
        elif event not in OUTAGES:
            return True
        line = record.name, event, str(getattr(record, "reason", ""))
        now = time.monotonic()
        until, pause, left_out = self._pauses.get(line, (0.0, 0.0, 0))
        if now < until:
            self._pauses[line] = until, pause, left_out + 1
            return False
        # Double the pause. If the line hasn't occurred for a further pause, this is a new outage,
        # so start again with the first pause.
        pause = min(2 * pause, LAST_PAUSE) if pause and now < until + pause else FIRST_PAUSE
        self._pauses[line] = now + pause, pause, 0
        if left_out:
            record.repeated = left_out
        return True
