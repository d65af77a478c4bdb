"""Faults that tests ask for: one for the gateway, one for the supplier."""

import json
import random
from collections.abc import Collection
from dataclasses import asdict, dataclass
from typing import Any

from deploy.sandbox.database import Database

PARTS = ("gateway", "supplier")
MODES = ("ok", "slow", "error", "drop_reply", "decline")
GATEWAY_MODES = (*MODES, "error_then_succeed", "dependency_error")
_LONGEST_DELAY = 3600


class BadFaultsError(ValueError):
    """The request for faults is invalid. The text says why."""


@dataclass(frozen=True)
class Fault:
    """The fault of the gateway or of the supplier.

    ``delay_s``: seconds before each hit call acts, in every mode. ``ratio``: the share of calls
    that are hit. ``count``: the maximum number of hits (``None``: no limit). ``reads``: the fault
    also hits calls of the gateway that only read. ``creates``: whether it hits the first half of a
    payment, which creates a PaymentIntent with a card and does not confirm it. By default only
    ``error`` does, so that the other modes hit the call that charges.
    """

    mode: str = "ok"
    delay_s: float = 0
    ratio: float = 1.0
    count: int | None = None
    seed: int = 0
    reads: bool = False
    creates: bool | None = None

    @property
    def hits_creates(self) -> bool:
        return self.mode == "error" if self.creates is None else self.creates


NO_FAULT = Fault()


class Faults:
    """The present faults. They survive a restart.

    Only ``seed`` and the number of the call decide which calls a ratio hits. So a test can repeat
    a run.
    """

    def __init__(self, database: Database) -> None:
        self._database = database

    def replace(self, content: Any, *, keeps_others: bool = False) -> None:
        """Replace the faults. A missing part becomes ``ok``, unless ``keeps_others`` is set.

        Raises :class:`BadFaultsError` and changes nothing when ``content`` is malformed.
        """
        if not isinstance(content, dict):
            raise BadFaultsError("The body must be a JSON object.")
        _refuse_unknown(content, PARTS, "part")
        chosen = {part: _read(part, content[part]) for part in PARTS if part in content}
        with self._database.transaction():
            for part in chosen if keeps_others else PARTS:
                self._database.execute("DELETE FROM fault WHERE part = ?", part)
            for part, fault in chosen.items():
                self._database.execute(
                    "INSERT INTO fault (part, setting) VALUES (?, ?)",
                    part,
                    json.dumps(asdict(fault)),
                )

    def clear(self) -> None:
        """Remove all faults."""
        self._database.execute("DELETE FROM fault")

    def show(self) -> dict[str, dict[str, Any]]:
        """The fault of each part and the number of its hits."""
        shown: dict[str, dict[str, Any]] = {}
        for part in PARTS:
            fault, _, hits = self._stored(part)
            shown[part] = {**asdict(fault), "hits": hits}
            if fault.creates is None:
                del shown[part]["creates"]
        return shown

    def draw(
        self, part: str, modes: Collection[str], *, reading: bool = False, creating: bool = False
    ) -> Fault:
        """The fault that hits this call, or ``NO_FAULT``.

        :param modes: the modes that can apply to the call; others do not count it either
        """
        fault, calls, hits = self._stored(part)
        if fault.mode not in modes or (reading and not fault.reads):
            return NO_FAULT
        if creating and not fault.hits_creates:
            return NO_FAULT
        used_up = fault.count is not None and hits >= fault.count
        is_hit = not used_up and _chance(fault.seed, calls) < fault.ratio
        self._database.execute(
            "UPDATE fault SET calls = calls + 1, hits = hits + ? WHERE part = ?", is_hit, part
        )
        return fault if is_hit else NO_FAULT

    def _stored(self, part: str) -> tuple[Fault, int, int]:
        row = self._database.row("SELECT setting, calls, hits FROM fault WHERE part = ?", part)
        if row is None:
            return NO_FAULT, 0, 0
        return Fault(**json.loads(row["setting"])), row["calls"], row["hits"]


def _chance(seed: int, call: int) -> float:
    return random.Random(f"{seed}:{call}").random()  # noqa: S311  # repeatable, not secret


def _read(part: str, content: Any) -> Fault:
    if not isinstance(content, dict):
        raise BadFaultsError(f"{part} must be an object.")
    known = [
        name for name in asdict(NO_FAULT) if name not in {"reads", "creates"} or part == "gateway"
    ]
    _refuse_unknown(content, known, f"field of {part}")
    fault = Fault(**content)
    modes = GATEWAY_MODES if part == "gateway" else MODES
    if fault.mode not in modes:
        raise BadFaultsError(f"{part}.mode must be one of {', '.join(modes)}.")
    if not _is_number(fault.delay_s, 0, _LONGEST_DELAY):
        raise BadFaultsError(f"{part}.delay_s must be seconds from 0 to {_LONGEST_DELAY}.")
    if not _is_number(fault.ratio, 0, 1):
        raise BadFaultsError(f"{part}.ratio must be a number from 0 to 1.")
    if fault.count is not None and not (_is_whole(fault.count) and fault.count > 0):
        raise BadFaultsError(f"{part}.count must be a whole number above 0, or null.")
    if not _is_whole(fault.seed):
        raise BadFaultsError(f"{part}.seed must be a whole number.")
    if not isinstance(fault.reads, bool):
        raise BadFaultsError(f"{part}.reads must be true or false.")
    if not isinstance(fault.creates, bool | None):
        raise BadFaultsError(f"{part}.creates must be true, false or null.")
    return fault


def _refuse_unknown(content: dict[Any, Any], known: Collection[str], what: str) -> None:
    for name in content:
        if name not in known:
            raise BadFaultsError(f"Unknown {what}: {name}. Known: {', '.join(known)}.")


def _is_whole(value: object) -> bool:
    return isinstance(value, int) and not isinstance(value, bool)


def _is_number(value: object, least: float, most: float) -> bool:
    if isinstance(value, bool) or not isinstance(value, int | float):
        return False
    return least <= value <= most
