"""The Celery-specific part of a :class:`Kind`, for core code that must not import Celery."""

import inspect
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

Payload = dict[str, Any]

#: Returns the result of ``current_claim()`` for the running attempt. ``operations.apps`` sets this
#: function, because only Celery knows whether the caller is another task that was called directly.
claim_of: Callable[[Any], Any]


@dataclass(frozen=True, kw_only=True, eq=False)
class Task:
    """The value of ``Kind.task``, which ``operations.celery.tasks.declaration`` creates."""

    #: Whether ``Kind.reruns_lost`` is due to ``acks_late`` alone. A call then runs again only where
    #: plain Celery would deliver its message again.
    relies_on_acks_late: bool
    has_steps: bool
    #: Returns the task's ``max_retries``, lazily because a property must not run at start-up.
    max_retries: Callable[[], Any]
    #: Returns the task's ``autoretry_for``, likewise.
    autoretry_for: Callable[[], Any] = tuple
    #: The task's function with the project's decorators, but without wrappers that libraries add
    #: for their options.
    function: object = None
    #: The keys of the task's payload: the usual ones, such as ``args`` and ``kwargs``, and the
    #: names of the arguments that are copied there for templates such as ``resource``.
    members: tuple[str, ...]
    #: Returns the signature of the task's function.
    signature: Callable[[], inspect.Signature]
    #: Returns the arguments in a payload by their names, or None if they cannot be read.
    by_name: Callable[[Payload], dict[str, Any] | None]
    #: Like ``by_name``, but assumes that no decorator moves an argument.
    by_confirmed_name: Callable[[Payload], dict[str, Any] | None]
    #: Returns the names of a payload's arguments that the task's decorator may have moved, which
    #: filters must not rely on. None for a task without such a decorator.
    doubtful_names: Callable[[Payload], set[str]] | None
    #: Takes a payload, and returns at least the arguments that templates such as ``resource`` now
    #: name. The payload may have been stored before those options were declared. Only workers may
    #: call this function, since it may unpickle.
    for_templates: Callable[[Payload], Payload] = dict
    #: Takes a payload's copy of an argument, and returns the value for a template.
    argument_of_copy: Callable[[Any], Any]
    #: Completes a payload that an operator has edited. Raises TypeError if the arguments don't fit
    #: the task.
    edited: Callable[[Payload], Payload]
    #: Takes the payload and the deployment of a call that is replayed or run again, and returns the
    #: fields of Celery's request that change because the task has new time limits or a new route.
    renewal: Callable[[Payload, str | None], dict[str, Any]]
    #: Takes a claim and the ``Refused`` that middleware has raised, and tells Celery of it.
    report_refusal: Callable[[Any, Exception], None] = lambda *_: None

    @property
    def retries_for_ever(self) -> bool:
        try:
            return self.max_retries() in (None, math.inf)
        except Exception:  # noqa: BLE001  (a property may need the request, which is not set here)
            return False
