"""Limits the dispatcher's messages for calls whose dependency is down or recovering.

A dependency is an outside service with a circuit breaker (see ``operations.dependencies``). Nothing
is sent while the breaker is open, and little while the service recovers. Workers would only defer
those calls, so the calls wait in the table instead.
"""

import time
from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from operations.dependencies import Dependency, registered
from operations.kinds import Kind, registry
from operations.kinds.rate import refilled
from operations.states.messages import Envelope

#: How many calls a second are sent while a half-open breaker waits for its first success.
PROBE_RATE = 1.0


class Allowance(NamedTuple):
    """How many calls of the operations in ``kinds`` may be sent now. None means no limit."""

    kinds: list[str]
    limit: int | None


class DependencyPacing:
    """Limits each operation's messages by the circuit breakers of its dependencies."""

    def __init__(self) -> None:
        #: A token bucket for each dependency that has been limited.
        self._tokens: dict[str, float] = defaultdict(float)
        self._refilled_at: dict[str, float] = defaultdict(time.monotonic)

    def allowances(self, kinds: list[Kind]) -> Iterator[Allowance]:
        """Yield how many calls of these operations may be sent now.

        Operations that are limited by the same dependencies share one allowance. Call
        :meth:`record_sent` before taking the next allowance, since two may have a dependency in
        common.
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
        """Spend a token of each limited dependency for each message that is about to be sent."""
        for envelope in envelopes:
            for dependency in registered(registry.get(envelope.kind).dependencies):
                if dependency.name in self._tokens:
                    self._tokens[dependency.name] = max(0.0, self._tokens[dependency.name] - 1)

    def _refill(self, name: str, rate: float) -> int:
        """Refill the dependency's bucket, and return how many whole tokens it has."""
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
    """Return how many calls a second the dependency's breaker allows, or None for no limit."""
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
