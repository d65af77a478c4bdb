"""Tracks the errors of steps that a handler has caught, so that later runs raise them again.

A handler runs again from its first line after each wait or retry, and must take the same branches.

Sekali learns that an error was caught only when the handler goes on to another step, wait or
``fenced()`` block. The error is stored then, before the new step has any effect. Each error gets a
row of its own, because a loop may try one step several times. With ``retry_failed_steps``, no
error is stored.
"""

import hashlib
from collections import Counter
from collections.abc import Iterator, Mapping

from billiard.exceptions import SoftTimeLimitExceeded

from operations.states import stored_errors
from operations.states.steps import Checkpoint
from sekali.error_causes import Errors, causes_of


class CaughtErrors:
    """The errors of steps in one run of a handler, by row names such as "(charge, try 1)"."""

    def __init__(self) -> None:
        #: Errors that are not stored yet, each with the name of its step.
        self.unstored: dict[str, tuple[str, Exception]] = {}
        #: The errors from earlier runs that the handler has now got again, by their rows' names.
        self.stored: dict[str, Exception] = {}
        #: True if a step's caught error was deleted or left unstored, so that the step is tried
        #: again when the handler next runs.
        self.is_retried = False
        #: The errors that the handler, or a Celery task inside it, has raised and not caught.
        self.raised: list[BaseException] = []
        self._failures = Counter[str]()
        self._not_the_handlers: list[BaseException] = []

    def disown(self, error: BaseException) -> None:
        """Record that a step, wait or ``fenced()`` block raised the error, not the handler."""
        self._not_the_handlers.append(error)

    def add(self, step: str, error: Exception) -> None:
        self.disown(error)
        # If the error has passed through nested steps, record it only for the outermost step.
        self.unstored = {row: own for row, own in self.unstored.items() if own[1] is not error}
        self.unstored[self._next_row(step)] = step, error
        self._failures[step] += 1

    def raise_stored(self, step: str, checkpoints: Mapping[str, Checkpoint]) -> None:
        """Raise the error that the step raised at this point in an earlier run, if any."""
        if (checkpoint := checkpoints.get(self._next_row(step))) is None:
            return
        self._failures[step] += 1
        error, is_exact = stored_errors.restore(checkpoint.result)
        error.add_note(f"An earlier run caught this error of the step {step!r}.")
        if is_exact:
            self.stored[checkpoint.name] = error
        else:
            # Only a base class could be restored, which the handler's ``except`` may miss. The
            # error stays out of ``stored``, so that the step isn't retried if it escapes.
            error.add_note(f"Restore its class, {checkpoint.result['classes'][0]}, and replay.")
        self.disown(error)
        raise error

    def behind(self, ending: BaseException) -> list[str]:
        """Return the row names of the stored errors that led to the exception ``ending``.

        The handler has either raised those errors again, or was handling them at the time.
        """
        causes = {id(cause) for cause in self._causes(ending)}
        return [row for row, error in self.stored.items() if id(error) in causes]

    def drop_tracebacks(self, *more: BaseException | None) -> None:
        """Clear the tracebacks of a finished run's errors, to free the handler's variables.

        The errors and their frames form reference cycles, and an idle worker collects no garbage.
        """
        for error in causes_of(*more, *self.raised, *self._not_the_handlers, behind=all_behind):
            # Assigning ``__traceback__`` would fail if the error is a frozen dataclass.
            BaseException.with_traceback(error, None)

    def _causes(self, ending: BaseException) -> Iterator[BaseException]:
        """Yield ``ending``, its causes, and the errors that the handler was handling then."""
        foreign = set(map(id, self._not_the_handlers))

        def behind(error: BaseException) -> Errors:
            members = _members(error)
            causes = [error.__cause__, *members]
            # Ignore ``__context__`` unless the handler's own code has raised the error. When a
            # fallback step fails, its context is the error of the first step, which must not be
            # retried for that reason.
            if id(error) in foreign or isinstance(error, SoftTimeLimitExceeded):
                foreign.update(map(id, causes))
                return causes
            # Ignore an exception group's context too, since a group only passes on its members.
            return causes if members else [*causes, error.__context__]

        return causes_of(ending, behind=behind)

    def _next_row(self, step: str) -> str:
        short = step
        if len(step) > 180:
            short = f"{step[:150]} {hashlib.sha256(step.encode()).hexdigest()[:24]}"
        return f"({short}, try {self._failures[step] + 1})"


def _members(error: BaseException) -> Errors:
    return error.exceptions if isinstance(error, BaseExceptionGroup) else ()


def all_behind(error: BaseException) -> Errors:
    return [error.__cause__, error.__context__, *_members(error)]
