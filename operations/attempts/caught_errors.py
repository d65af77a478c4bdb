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
        causes = {id(cause) for cause in self._causes(ending, set(), is_own=True)}
        return [row for row, error in self.stored.items() if id(error) in causes]

    def drop_tracebacks(self, *more: BaseException | None) -> None:
        """Free the frames of all errors of a run that is over, with the handler's variables.

        Those frames refer to their errors again, and an idle worker collects no garbage.
        """
        errors, seen = [*more, *self.raised, *self._not_the_handlers], set()
        while errors:
            if (error := errors.pop()) is not None and id(error) not in seen:
                seen.add(id(error))
                BaseException.with_traceback(error, None)  # a frozen dataclass refuses assignment
                errors += [error.__cause__, error.__context__]
                errors += error.exceptions if isinstance(error, BaseExceptionGroup) else ()

    def _causes(
        self, error: BaseException | None, seen: set[int], *, is_own: bool
    ) -> Iterator[BaseException]:
        if error is None or id(error) in seen:
            return
        seen.add(id(error))
        yield error
        # Every error of a fallback has the first error as its context, and must not retry that.
        is_own = is_own and not isinstance(error, SoftTimeLimitExceeded)
        is_own = is_own and all(error is not other for other in self._not_the_handlers)
        members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
        for cause in (error.__cause__, *members):
            yield from self._causes(cause, seen, is_own=is_own)
        if is_own and not members:  # a group only passes on the errors of its members
            yield from self._causes(error.__context__, seen, is_own=True)

    def _next_row(self, step: str) -> str:
        short = step
        if len(step) > 180:
            short = f"{step[:150]} {hashlib.sha256(step.encode()).hexdigest()[:24]}"
        return f"({short}, try {self._failures[step] + 1})"
