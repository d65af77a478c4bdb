"""Ratios between measurements of the same round, and their targets."""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

RATE = "per second"


@dataclass(frozen=True)
class Comparison:
    """Two cases. ``goal`` and ``aim`` are lower bounds for a rate, otherwise upper bounds."""

    measured: str
    base: str
    goal: float | None = None
    aim: float | None = None
    unit: str = RATE


@dataclass(frozen=True)
class Ratio:
    comparison: Comparison
    values: Sequence[float]
    #: Of the measured case and of its base.
    medians: tuple[float, float]

    @property
    def median(self):
        return round(median(self.values), 2)

    @property
    def missed_by(self):
        if self.comparison.goal is None:
            return 0.0
        excess = self.median - self.comparison.goal
        return round(max(0.0, -excess if RATE in self.comparison.unit else excess), 2)


def ratios(comparisons, figures):
    """``figures``: by case, a list with each round's figures by unit."""
    results = []
    for one in comparisons:
        ours, base = ([each[one.unit] for each in figures[n]] for n in (one.measured, one.base))
        values = [a / b for a, b in zip(ours, base, strict=True)]
        results.append(Ratio(one, values, (median(ours), median(base))))
    return results


def number(value):
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def table(results):
    rows = [("Sekali", "Compared with", "Medians", "Ratio", "Range", "Target", ""), ("---",) * 7]
    for one in results:
        asked, goal, verdict = one.comparison, "", ""
        if asked.goal is not None:
            goal = f"{'≥' if RATE in asked.unit else '≤'} {asked.goal:g}"
            goal += f" (aim {asked.aim:g})" if asked.aim else ""
            verdict = f"missed by {one.missed_by:.2f}" if one.missed_by else "reached"
        both = f"{' / '.join(map(number, one.medians))} {asked.unit}"
        spread = f"{min(one.values):.2f}-{max(one.values):.2f}"
        rows.append((asked.measured, asked.base, both, f"{one.median:.2f}", spread, goal, verdict))
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


def as_json(results):
    return [
        {
            "measured": one.comparison.measured,
            "beside": one.comparison.base,
            "unit": one.comparison.unit,
            "median": one.median,
            "values": [round(value, 3) for value in one.values],
            "goal": one.comparison.goal,
            "missed_by": one.missed_by,
        }
        for one in results
    ]
