"""Limits the dispatcher's messages for calls whose dependency is down or recovering.

A dependency is an outside service with a circuit breaker (see ``operations.dependencies``). Nothing
is sent while the breaker is open, and little while the service recovers. Workers would only defer
those calls, so the calls wait in the table instead.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

from operations.definitions import Kind, registry
from operations.definitions.rate import refilled
from operations.dependencies import registered
from operations.running.dispatch import trials
from operations.store.waiting.messages import Envelope


class Allowance(NamedTuple):
    """How many calls of the operations in ``kinds`` may be sent now. None means no limit."""

    kinds: list[str]
    limit: int | None


class DependencyPacing:
    """Limits each operation's messages by the circuit breakers of its dependencies.

    :param send_trial: takes a task or operation and ``newest_first``; see ``trials.offers``
    """

    def __init__(self, send_trial: Callable[[Kind, bool], bool | None]) -> None:
        self._send_trial = send_trial
        #: A token bucket for each dependency that has been limited.
        self._tokens: dict[str, float] = defaultdict(float)
        self._refilled_at: dict[str, float] = defaultdict(time.monotonic)

    def allowances(self, kinds: list[Kind]) -> Iterator[Allowance]:
        """Yield how many calls of these operations may be sent now.

        Operations that are limited by the same dependencies share one allowance. Call
        :meth:`record_sent` before taking the next allowance, since two may have a dependency in
        common. A half-open breaker allows nothing, but its operations are offered for the trial.
        """
        needed = registered({name for kind in kinds for name in kind.dependencies})
        breakers = {each.name: each.breaker_state() for each in needed}
        unlimited: list[str] = []
        limited: dict[tuple[str, ...], list[str]] = defaultdict(list)
        for kind in kinds:
            names = [dependency.name for dependency in registered(kind.dependencies)]
            limiting = tuple(name for name in names if breakers[name].state != "closed")
            self._offer_for_trials(kind, {name: breakers[name].state for name in limiting})
            (limited[limiting] if limiting else unlimited).append(kind.name)
        if unlimited:
            yield Allowance(unlimited, None)
        for limiting, kind_names in limited.items():
            tokens = (self._refill(name, breakers[name].rate) for name in limiting)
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

    def _offer_for_trials(self, kind: Kind, states: dict[str, str]) -> None:
        if "open" not in states.values():
            for name, state in states.items():
                if state == "half-open":
                    trials.offers[name, kind.name] = partial(self._send_trial, kind)
