"""The errors of steps that a handler caught. Every later run must meet them again.

Whether an error was caught shows only when the handler goes on to another step, wait or fenced
block. It is stored then, before that has any effect, in a row of its own: a loop may try one name
several times, and an earlier release ignores the row. With ``retry_failed_steps``, none is stored.
"""

import hashlib
from collections import Counter
from collections.abc import Iterator, Mapping

from billiard.exceptions import SoftTimeLimitExceeded

from operations.states import stored_errors
from operations.states.steps import Checkpoint
from sekali.error_causes import Errors, causes_of


class CaughtErrors:
    """What one run knows about the errors of its steps. They go by the names of their rows."""

    def __init__(self) -> None:
        #: Errors that are not stored yet, each with the name of its step.
        self.unstored: dict[str, tuple[str, Exception]] = {}
        #: Stored errors that this run has raised.
        self.stored: dict[str, Exception] = {}
        #: A caught error was deleted or left unstored, so the next run tries its step again.
        self.is_retried = False
        #: Errors that have left the handler, or a Celery task inside it.
        self.raised: list[BaseException] = []
        self._failures = Counter[str]()
        self._not_the_handlers: list[BaseException] = []

    def disown(self, error: BaseException) -> None:
        """A step, wait or fenced block has raised this, and not the handler's own code."""
        self._not_the_handlers.append(error)

    def add(self, step: str, error: Exception) -> None:
        self.disown(error)
        # An error that has passed through nested calls belongs to the outermost.
        self.unstored = {row: own for row, own in self.unstored.items() if own[1] is not error}
        self.unstored[self._next_row(step)] = step, error
        self._failures[step] += 1

    def raise_stored(self, step: str, checkpoints: Mapping[str, Checkpoint]) -> None:
        """Raise what this try of the step raised in an earlier run, if anything."""
        if (checkpoint := checkpoints.get(self._next_row(step))) is None:
            return
        self._failures[step] += 1
        error, is_exact = stored_errors.restore(checkpoint.result)
        error.add_note(f"An earlier run caught this error of the step {step!r}.")
        if is_exact:
            self.stored[checkpoint.name] = error
        else:  # it may escape only because ``except`` misses it, so that is no reason to retry
            error.add_note(f"Restore its class, {checkpoint.result['classes'][0]}, and replay.")
        self.disown(error)
        raise error

    def behind(self, ending: BaseException) -> list[str]:
        """Return the stored errors that the handler has raised again, or was handling."""
        causes = {id(cause) for cause in self._causes(ending)}
        return [row for row, error in self.stored.items() if id(error) in causes]

    def drop_tracebacks(self, *more: BaseException | None) -> None:
        """Free the frames of all errors of a run that is over, with the handler's variables.

        Those frames refer to their errors again, and an idle worker collects no garbage.
        """
        for error in causes_of(*more, *self.raised, *self._not_the_handlers, behind=_all_behind):
            BaseException.with_traceback(error, None)  # a frozen dataclass refuses assignment

    def _causes(self, ending: BaseException) -> Iterator[BaseException]:
        """Yield its causes, and what the handler was handling when it raised one of them."""
        foreign = set(map(id, self._not_the_handlers))

        def behind(error: BaseException) -> Errors:
            members = _members(error)
            causes = [error.__cause__, *members]
            # Every error of a fallback has the first error as its context, and must not retry that.
            if id(error) in foreign or isinstance(error, SoftTimeLimitExceeded):
                foreign.update(map(id, causes))
                return causes
            # A group only passes on the errors of its members.
            return causes if members else [*causes, error.__context__]

        return causes_of(ending, behind=behind)

    def _next_row(self, step: str) -> str:
        short = step
        if len(step) > 180:
            short = f"{step[:150]} {hashlib.sha256(step.encode()).hexdigest()[:24]}"
        return f"({short}, try {self._failures[step] + 1})"


def _members(error: BaseException) -> Errors:
    return error.exceptions if isinstance(error, BaseExceptionGroup) else ()


def _all_behind(error: BaseException) -> Errors:
    return [error.__cause__, error.__context__, *_members(error)]
