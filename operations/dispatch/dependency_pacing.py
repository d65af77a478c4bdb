"""Pacing towards dependencies: nothing is sent while one is down, and little while it recovers.

The circuit breakers of ``operations.dependencies`` tell how each dependency is. Workers would
defer operations that may not call it; here they stay in the table until they may.
"""

import time
from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from operations.dependencies import Dependency, registered
from operations.kinds import Kind, registry
from operations.kinds.rate import refilled
from operations.states.messages import Envelope

#: Operations a second that are sent while a half-open breaker waits for one successful call.
PROBE_RATE = 1.0


class Allowance(NamedTuple):
    """At most ``limit`` operations of these kinds may be sent now; None: any number."""

    kinds: list[str]
    limit: int | None


class DependencyPacing:
    """Limits what is sent, by the state of the dependencies that each kind calls."""

    def __init__(self) -> None:
        #: A token bucket for each dependency that has been limited.
        self._tokens: dict[str, float] = defaultdict(float)
        self._refilled_at: dict[str, float] = defaultdict(time.monotonic)

    def allowances(self, kinds: list[Kind]) -> Iterator[Allowance]:
        """How many operations of these kinds may be sent now.

        Kinds that wait for the same dependencies share one allowance. Call :meth:`record_sent`
        before you ask for the next one, which may have a dependency in common with this one.
        """
        rates = self._rates_towards_dependencies_of(kinds)
        unlimited: list[str] = []
        limited: dict[tuple[str, ...], list[str]] = defaultdict(list)
        for kind in kinds:
            names = [dependency.name for dependency in registered(kind.dependencies)]
            limiting = tuple(name for name in names if rates[name] is not None)
            (limited[limiting] if limiting else unlimited).append(kind.name)
        if unlimited:
            yield Allowance(unlimited, None)
        for limiting, kind_names in limited.items():
            tokens = (self._refill(name, rates[name] or 0) for name in limiting)
            yield Allowance(kind_names, min(tokens))

    def record_sent(self, envelopes: list[Envelope]) -> None:
        """Count operations that are about to be sent."""
        for envelope in envelopes:
            for dependency in registered(registry.get(envelope.kind).dependencies):
                if dependency.name in self._tokens:
                    self._tokens[dependency.name] = max(0.0, self._tokens[dependency.name] - 1)

    def _refill(self, name: str, rate: float) -> int:
        """Returns how many whole tokens there are."""
        before, now = self._refilled_at[name], time.monotonic()
        self._tokens[name] = refilled(self._tokens[name], rate, now - before)
        self._refilled_at[name] = now
        return int(self._tokens[name])

    def _rates_towards_dependencies_of(self, kinds: list[Kind]) -> dict[str, float | None]:
        dependencies = {
            dependency.name: dependency
            for kind in kinds
            for dependency in registered(kind.dependencies)
        }
        return {name: _rate_towards(dependency) for name, dependency in dependencies.items()}


def _rate_towards(dependency: Dependency) -> float | None:
    """Operations a second that may be sent towards a dependency; None: any number."""
    breaker = dependency.breaker_state()
    match breaker.state:
        case "open":
            return 0
        case "half-open":
            return PROBE_RATE
        case "recovering":
            return breaker.rate
        case _:
            return None
