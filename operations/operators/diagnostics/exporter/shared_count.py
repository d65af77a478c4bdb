"""The count of the backlog that the exporter's scrapes and checks share.

A small backlog is counted for each scrape. Counting a large one that often would slow down the
workers, and could outlast Prometheus's timeout, which loses all metrics. So a thread does that.
"""

import threading
import time
from typing import NamedTuple, Self

from operations.observability import logs, traces
from operations.store.controls import backlog
from operations.store.database.dedicated import dedicated

log = logs.get_logger(__name__)

#: From this many calls on, the thread counts the backlog, every ``INTERVAL`` seconds.
LARGE, INTERVAL = 50_000, 60.0
#: A count that began more than so many seconds ago is never used.
OUTDATED = 120.0
#: The seconds that the first scrape waits for the thread. Prometheus gives up after ten.
FIRST_WAIT = 5.0
#: The checks use a scrape's count of a small backlog for this many seconds.
CHECKS_REUSE = 30.0


class NotCounted(Exception):
    """The backlog is large, and its count has failed or has not ended in time."""


class _Count(NamedTuple):
    groups: list[backlog.Group]
    #: When the count began, on the monotonic clock.
    began_at: float


class SharedCount:
    """Provides the sources for ``backlog.Snapshot``. Leaving its ``with`` block stops the thread.

    Exiting doesn't wait for a count that is under way.
    """

    def __init__(self) -> None:
        #: The thread runs only while the backlog is large.
        self.thread: threading.Thread | None = None  # noqa: TID251
        self._last: _Count | None = None
        self._has_scraped = False
        self._changed, self._stop = threading.Condition(), threading.Event()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()

    def for_scrape(self) -> list[backlog.Group]:
        """Return the count. Only the first scrape waits for that of a large backlog.

        :raises NotCounted: there is no recent count
        """
        is_first, self._has_scraped = not self._has_scraped, True
        return self._get(wait=FIRST_WAIT if is_first else 0)

    def for_checks(self) -> list[backlog.Group]:
        """Return the count. The checks can wait for it, since they run in the background too.

        :raises NotCounted: there is no recent count
        """
        recent = self._within(CHECKS_REUSE)
        return recent.groups if recent else self._get(wait=INTERVAL)

    def _get(self, wait: float) -> list[backlog.Group]:
        if not self.thread:
            if not backlog.has_at_least(LARGE):
                return self._count()
            self._start()
        with self._changed:
            self._changed.wait_for(lambda: self._within(OUTDATED) or not self.thread, wait)
            if recent := self._within(OUTDATED):
                return recent.groups
        raise NotCounted("The count of the backlog has failed, or has not ended in time.")

    def _within(self, seconds: float) -> _Count | None:
        last = self._last
        return last if last and time.monotonic() - last.began_at < seconds else None

    def _count(self) -> list[backlog.Group]:
        """Count and keep the result. A failure discards the earlier result."""
        began_at = time.monotonic()
        try:
            groups = backlog.count_now()
        except Exception:
            self._last = None
            raise
        with self._changed:
            self._last = _Count(groups, began_at)
            self._changed.notify_all()
        return groups

    def _start(self) -> None:
        with self._changed:
            if not self.thread:
                self.thread = threading.Thread(  # noqa: TID251
                    target=self._renew, name="sekali-backlog", daemon=True
                )
                self.thread.start()

    def _renew(self) -> None:
        """Count at intervals, until the backlog is small or a count fails."""
        try:
            while True:
                due_at = time.monotonic() + INTERVAL
                with dedicated(), traces.unrecorded():
                    number = sum(group.number for group in self._count())
                if number < LARGE or self._stop.wait(due_at - time.monotonic()):
                    return
        except Exception as error:  # noqa: BLE001  (the next scrape starts another thread)
            log.warning("source_not_read", extra={"source": "backlog", "reason": str(error)})
        finally:
            with self._changed:
                self.thread = None
                self._changed.notify_all()
