"""How the main process reaches the database.

Its event loop also enforces time limits and answers pings, so it waits only briefly. Each use says
what happens in an outage: :func:`if_possible` goes on without the database, and
:func:`now_or_later` leaves the statements to a thread, which keeps trying them.
"""

import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeVar

from celery.worker import state

from operations.celery.calls import own_connection
from operations.celery.calls.publishing import Ticket
from operations.celery.main.tickets import snapshot
from operations.celery.tasks import declaration
from operations.database import deadline, is_outage, persistently
from operations.observability import logs

log = logs.get_logger(__name__)
T = TypeVar("T")
U = TypeVar("U")

_LONGEST_WAIT = 60.0


@dataclass(eq=False)
class Write:
    """Statements that must run, and that are safe to repeat."""

    task: str
    store: Callable[[], Any]
    #: They end the attempt of this message. Its claim is renewed until then.
    ticket: Ticket | None = None
    #: Its task has run, and would run again without them. So a warm shutdown waits for them.
    is_ending: bool = False
    #: They have run, or nobody needs them any more.
    is_done: bool = False
    #: What they have returned. It stays None if they can never succeed.
    result: Any = None
    #: The longest wait for a response. It grows, so that a slow database is reached in the end.
    seconds: float = deadline.USUAL


waiting: deque[Write] = deque()


def if_possible(task: str, statements: Callable[[], T], *, otherwise: U) -> T | U:
    """Return what the statements return. Their error must not end the worker."""
    try:
        return own_connection.query(statements, in_outage=own_connection.reraise, seconds=_wait())
    except Exception as error:  # noqa: BLE001
        log.warning("database_unavailable", extra={"task": task, "reason": str(error)})
        return otherwise


def _wait() -> float:
    """The seconds for which the event loop may stand still.

    Afterwards it enforces time limits before it reads results, so it must be back before the next
    limit. Otherwise a task that has returned meanwhile would be reported as timed out.
    """
    now, seconds_left = time.time(), []
    for request in snapshot(state.active_requests):
        limit = request.time_limits[0] or declaration.time_limits(request.task)[0]
        if limit and request.time_start and (left := request.time_start + limit - now) > 0:
            seconds_left.append(left)
    return own_connection.brief_wait(seconds_left)


def now_or_later(
    task: str, store: Callable[[], Any], ticket: Ticket | None = None, *, is_ending: bool = False
) -> Write:
    write = Write(task, store, ticket, is_ending)
    if is_ending and any(each.ticket == ticket for each in unstored_endings()):
        return write  # the first ending counts: a terminated child is then also reported as lost
    result = if_possible(task, store, otherwise=write)
    if result is write:
        waiting.append(write)
    else:
        write.result, write.is_done = result, True
    return write


def later(
    task: str, store: Callable[[], Any], ticket: Ticket | None = None, *, is_ending: bool = False
) -> Write:
    """Leave the statements to the thread, since the database has just been tried in vain."""
    waiting.append(write := Write(task, store, ticket, is_ending))
    return write


def unstored_endings() -> list[Write]:
    return [write for write in waiting.copy() if write.is_ending]


def unreleased_claims() -> list[Write]:
    """The writes that give back a claim whose task has not run."""
    return [write for write in waiting.copy() if write.ticket and not write.is_ending]


def tickets() -> list[Ticket]:
    """The tickets of the attempts that wait for a write."""
    return [write.ticket for write in waiting.copy() if write.ticket]


def catch_up() -> None:
    """Run the waiting writes, until the database fails. Only one thread may call this."""
    while waiting:
        write = waiting[0]
        try:
            with deadline.within(write.seconds):
                if not write.is_done:
                    write.result = persistently(write.store)
        except Exception as error:
            if is_outage(error):
                if deadline.has_expired(error):
                    write.seconds = min(2 * write.seconds, _LONGEST_WAIT)
                waiting.rotate(-1)  # its row alone may be locked
                raise
            _report_lost(write, str(error), exc_info=True)
        write.is_done = True
        waiting.popleft()


def give_up() -> None:
    """Report the endings that the worker leaves behind as it exits."""
    for write in unstored_endings():
        _report_lost(write, "The worker has stopped first. The task will run again.")


def _report_lost(write: Write, reason: str, *, exc_info: bool = False) -> None:
    about = {"task": write.task, "reason": reason}
    if write.ticket:
        about["operation_id"] = str(write.ticket.id)
        log.error("ending_not_stored", extra=about, exc_info=exc_info)
    else:
        log.error("call_not_stored", extra=about, exc_info=exc_info)
