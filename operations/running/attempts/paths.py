"""Lets ``drain(crash=True)`` notice a handler that enters different steps when it runs again."""

import uuid

from operations.running.attempts.claim import Claim

#: Stands for the handler's return in place of a step's name, which can never be empty.
_RETURN = ""


class Paths:
    """Remembers, for each call, the steps that the runs of its handler have entered.

    A run may leave out finished steps, as a loop over the remaining rows does. But the run must get
    to where the previous run stopped before it begins a new step.
    """

    def __init__(self) -> None:
        self._entered: dict[uuid.UUID, set[str]] = {}
        self._stopped_at: dict[uuid.UUID, str] = {}

    def compare(self, claim: Claim, *, returned: bool) -> None:
        """Check this run's steps against those of earlier runs, and remember them.

        :raises AssertionError: the run began a new step before reaching where the last run stopped
        """
        entered = self._entered.setdefault(claim.id, set())
        goal = self._stopped_at.get(claim.id)
        for name in claim.path:
            if goal in (None, name):
                goal = None
                break
            if name not in entered:
                earlier = "had returned" if goal == _RETURN else f"went on to {goal!r}"
                raise AssertionError(
                    f"{claim.kind.name} took another path on a later run: it began the step "
                    f"{name!r}, where an earlier run {earlier}. Make the decision inside a step, "
                    "so that every run gets the same answer."
                )
        entered.update(claim.path)
        # Don't require the handler's next run to reach the step at which this run stopped if a step
        # will be retried, since that step may end differently. The same goes for steps that ran
        # concurrently, which have no fixed order.
        if claim.retries_a_step or (claim.has_overlapping_steps and not returned):
            self._stopped_at.pop(claim.id, None)
        elif goal is None and (returned or claim.path):
            self._stopped_at[claim.id] = _RETURN if returned else claim.path[-1]
