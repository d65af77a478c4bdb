"""Compares each task's run time and worker time with the previous period, for the overview."""

from collections.abc import Callable
from dataclasses import dataclass

from operations.admin.charts import PERIODS
from operations.operators.diagnostics.doctor.kinds import KindHealth
from operations.operators.diagnostics.figures import kind_history
from operations.operators.diagnostics.figures.kind_history import Usage


@dataclass(frozen=True)
class Comparison:
    now: Usage
    before: Usage

    @property
    def slowdown(self) -> float:
        """Return the ratio of the current run time to the previous one, or 0 if that is unknown."""
        return self.now.run_time / self.before.run_time if self.before.run_time else 0


#: The table's sort orders, each with its label and its key. The largest value comes first.
ORDERS: dict[str, tuple[str, Callable[[Comparison], float]]] = {
    "health": ("Health", lambda _: 0),
    "run_time": ("Run time", lambda one: one.now.run_time),
    "slowdown": ("Slowdown", lambda one: one.slowdown),
    "share": ("Worker time", lambda one: one.now.share),
    "growth": ("Growth", lambda one: one.now.share - one.before.share),
}


def compared(
    kinds: list[KindHealth], period: str, order: str
) -> list[tuple[KindHealth, Comparison]]:
    """Return each task with its comparison, sorted by ``order``. Ties keep their given order."""
    now, before = kind_history.usage(PERIODS[period].step, PERIODS[period].points)
    rows = [
        (kind, Comparison(*(each.get(kind.status.kind, Usage()) for each in (now, before))))
        for kind in kinds
    ]
    return sorted(rows, key=lambda row: -ORDERS[order][1](row[1]))
