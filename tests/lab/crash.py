"""Kills or pauses a process when its code reaches a named point."""

import shutil
from collections.abc import Callable
from pathlib import Path
from uuid import UUID

from operations.models import Operation
from tests.lab.processes import Stack
from tests.lab.waiting import wait_until

#: The comments say how far the work has got at each point.
POINTS = (
    "accept.stored",  # the row is committed, the message is not published
    "accept.published",
    "claim.made",
    "lease.acquired",
    "handler.returned",  # the effects of an atomic handler are written, not committed
    # A handler has committed an effect that isn't its last, but the cache isn't invalidated yet.
    "fence.committed",
    "step.before",
    "step.ran",  # a step's function has returned, but nothing of the step is committed
    "step.committed",
    "wait.committed",  # the call is stored as sleeping, but its lease is still held
    "settle.committed",  # the outcome is committed, but no worker is woken for the next call
    "woken.chosen",  # a waiting call is free to start, but no worker has been woken for it
    "attempt.over",  # all is written and released, the message is not acknowledged
    "dispatch.taken",  # the dispatcher has chosen due calls, but has woken no worker yet
    "dispatch.published",
    "rescue.committed",  # the row is rescued, the lease of the lost attempt is still held
    "run.decided",  # a step of a bulk action is made, but not committed
    "run.committed",  # dead letters are replayed, but their calls have no messages yet
    "message.taken",  # the worker's main process has received the message and not read it
    "broker.forgotten",  # calls have stopped waiting for overdue messages; no worker is woken yet
    "purchase.reserved",
    "purchase.answered",  # the payment gateway has responded, but nothing of that is stored
    "purchase.compensated",
    "repair.refunded",
    "sync.fetched",
)


class Crash:
    """The crash points of a stack's processes, which find them in a directory."""

    def __init__(self, stack: Stack) -> None:
        # The same for all tests, so that their processes have the same environment.
        self._directory = stack.lab.directory / "crash-points"
        if "CRASH_DIR" not in stack.env:
            shutil.rmtree(self._directory, ignore_errors=True)
        self._directory.mkdir(exist_ok=True)
        stack.env["CRASH_DIR"] = str(self._directory)

    def arm(self, point: str, what: str = "kill") -> None:
        """Kill the next process that reaches the point, pause it (``stop``) or ``kill-parent``."""
        staged = self._directory / f".{point}"
        staged.write_text(what)
        staged.rename(self._directory / point)

    def disarm(self, point: str) -> None:
        """Kill nobody, if the point was not reached yet."""
        (self._directory / point).unlink(missing_ok=True)

    def lead_to(self, point: str, accept: Callable[[], UUID]) -> list[UUID]:
        """Accept work without a message until the dispatcher reaches the point; return its ids.

        A worker that is still pulling may take an operation before the dispatcher sees it.
        """
        ids = [accept()]

        def reached() -> bool:
            is_taken = Operation.objects.get(pk=ids[-1]).state != "pending"
            if not (self._directory / point).exists():
                return True
            if is_taken:
                ids.append(accept())
            return False

        wait_until(reached, message=f"{point} was not reached")
        return ids

    def wait(self, point: str, timeout: float = 15) -> int:
        """Wait until a process has reached the point; return its process id."""

        def reached() -> Path | None:
            return next(self._directory.glob(f"{point}.*.reached"), None)

        found = wait_until(reached, timeout=timeout, message=f"{point} was not reached")
        assert found is not None
        found.unlink()
        return int(found.name.removesuffix(".reached").rpartition(".")[2])
