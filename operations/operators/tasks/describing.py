"""Describes a stored call in Celery's terms, for the admin and commands, without hidden values."""

from dataclasses import dataclass
from functools import cached_property
from typing import Any

from operations.celery.calls import arguments
from operations.celery.tasks import declaration, durability
from operations.definitions.hidden import TOO_LARGE, Filter
from operations.definitions.shortening import SHOWN_LENGTH
from operations.definitions.value_text import printed
from operations.formats import celery_kinds
from operations.formats.choices import State
from operations.formats.stored_call import StoredCall
from operations.models import Operation
from operations.observability.redaction import HIDDEN
from operations.observability.stored_text import storable
from operations.operators.search import argument_values
from operations.store.controls import kind_names

HOW_TO_KEEP = "make_durable(app, keep_arguments=timedelta(days=7))"


@dataclass
class Call:
    operation: Operation

    @classmethod
    def of(cls, operation: Operation | None) -> Call | None:
        """Return a description of the row, or None unless it is the call of a Celery task."""
        return cls(operation) if operation and celery_kinds.is_task(operation.kind) else None

    @property
    def name(self) -> str:
        return kind_names.label(self.operation.kind)

    @property
    def task_id(self) -> str:
        return str(self.operation.task_id)

    @property
    def is_erased(self) -> bool:
        has_ended = not self.operation.is_open and self.operation.state != State.DEAD
        payload = self.operation.payload
        return has_ended and (not payload or StoredCall(payload).is_erased)

    @cached_property
    def named(self) -> dict[str, Any] | None:
        """The call's arguments by name; None if they are erased or can only be hidden whole."""
        return self._named(brief=False)

    @cached_property
    def brief(self) -> dict[str, Any] | None:
        """Like :attr:`named`, with only the start of a long list or object."""
        return self._named(brief=True)

    def _named(self, *, brief: bool) -> dict[str, Any] | None:
        if self.is_erased or not (task := declaration.tasks.get(self.operation.kind)):
            return None
        shown = Filter.of(self.operation).payload(limit=SHOWN_LENGTH, brief=brief)
        return arguments.by_name(task, shown)

    @property
    def texts(self) -> list[tuple[str, str]]:
        return [(storable(name), printed(value)) for name, value in (self.brief or {}).items()]

    @property
    def line(self) -> str:
        """The call's arguments on one line, written as in a function call."""
        return self.in_line(self.named)

    def in_line(self, named: dict[str, Any] | None) -> str:
        """Return :attr:`named` or :attr:`brief` in one line."""
        if named is None:
            return "(erased)" if self.is_erased else HIDDEN
        return argument_values.in_line(named)


def arguments_line(operation: Operation) -> str:
    """Return the arguments of any call in one line, with hidden values masked."""
    if operation.is_abridged:
        return TOO_LARGE
    call = Call.of(operation)
    if call:
        return call.in_line(call.brief)
    named = Filter.of(operation).payload(brief=True)
    return argument_values.in_line(named) if isinstance(named, dict) else HIDDEN


def erases_arguments() -> bool:
    """Return whether any task of the project erases a call's arguments once it succeeds."""
    return any(
        not durability.options_of(task).get("keep_arguments")
        for kind, task in declaration.tasks.items()
        if not kind_names.is_built_in(kind)
    )
