"""For ``drain(crash=True)``: notice a handler that takes another path on a later run."""

import uuid

from operations.attempts.claim import Claim

#: No step can have this name.
_RETURN = ""


class Paths:
    """The steps that the runs of each operation have entered.

    A run may leave out finished steps, as a loop over the remaining rows does. But it must get to
    where the last run stopped before it begins anything new.
    """

    def __init__(self) -> None:
        self._entered: dict[uuid.UUID, set[str]] = {}
        self._stopped_at: dict[uuid.UUID, str] = {}

    def compare(self, claim: Claim, *, returned: bool) -> None:
        """
        :raises AssertionError: this run has left the path of the one before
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
        # The step may end differently, and steps that overlap have no fixed order.
        if claim.retries_a_step or (claim.has_overlapping_steps and not returned):
            self._stopped_at.pop(claim.id, None)
        elif goal is None and (returned or claim.path):
            self._stopped_at[claim.id] = _RETURN if returned else claim.path[-1]
