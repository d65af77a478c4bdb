"""What an extra run records."""

import uuid
from collections import Counter
from dataclasses import dataclass, field
from typing import Any, Literal

from operations.testing.faults.effects import Request
from operations.testing.faults.hooks import Site

#: A "call" is one of a task, and "cache" is a write to Django's cache.
EventType = Literal["read", "write", "commit", "call", "cache", "request"]
#: How often each value occurs, by model, column, and "added", "changed" or "deleted". The empty
#: column counts whole rows.
Changes = dict[tuple[str, str, str], Counter[Any]]


@dataclass(eq=False)
class Event:
    type: EventType
    #: The model, task or outside function.
    subject: str
    #: The project's lines that led here, innermost first.
    stack: tuple[Site, ...]
    #: Counts the attempt's events with the same type, subject and stack, from 1.
    visit: int
    #: Whether the attempt held no lock, lease or uncommitted write.
    is_free: bool
    #: Whether the event belongs to the task or view, and not to middleware.
    is_inner: bool
    request: Request | None = None
    #: For a request: the other side has received it, and the caller has got an error.
    has_arrived: bool = True
    has_failed: bool = False
    #: For a request of the run without faults: the task does its work even if this fails.
    is_optional: bool = False
    #: For a call: a mock has taken it.
    is_mocked: bool = False
    #: For a commit: the lines that have registered ``on_commit`` callbacks, and their events.
    callbacks: tuple[Site, ...] = ()
    in_callbacks: list[Event] = field(default_factory=list)

    @property
    def place(self) -> tuple[Any, ...]:
        """Identify this event in another run of the same test."""
        return self.type, self.subject, self.stack, self.visit

    @property
    def label(self) -> str:
        """The words for the event's subject in a finding."""
        return self.request.label if self.request else self.subject

    @property
    def is_effect(self) -> bool:
        return self.request is not None and self.request.is_effect

    @property
    def is_change(self) -> bool:
        return self.type in ("write", "call") or (self.is_effect and self.has_arrived)


@dataclass(eq=False)
class Attempt:
    #: The name of the task, or the dotted name of the view.
    name: str
    id: uuid.UUID | None = None
    #: Sekali's ``Kind`` of the task or operation, and Celery's task. A view has neither.
    kind: Any = None
    task: Any = None
    home: Site = Site("", 0, "")  # noqa: RUF009  (immutable)
    events: list[Event] = field(default_factory=list)
    #: The call's state afterwards. For a view it is "done" or "failed", by the status.
    state: str = ""
    has_arguments: bool = True
    #: Makes a second, equal call or POST. None if Sekali would keep the two apart.
    repeat: Any = None
    result: Any = None
    error: BaseException | None = None
    is_killed: bool = False
    is_replay: bool = False
    has_slept: bool = False
    #: Whether the attempt has taken a lock whose release can't be seen.
    is_locked: bool = False
    leases: list[Any] = field(default_factory=list)
    visits: Counter[Any] = field(default_factory=Counter)
    #: The attempt's ``database.Transactions``.
    transactions: Any = None

    def site_of(self, event: Event) -> Site:
        return event.stack[0] if event.stack else self.home


@dataclass
class Outcome:
    """The facts at the end of an episode."""

    attempts: list[Attempt]
    rows: Changes
    #: The text of the rows that were added or changed.
    text: str
    #: The number of new or changed calls, by name and state.
    calls: Counter[tuple[str, str]]
