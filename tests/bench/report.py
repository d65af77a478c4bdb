"""Ratios between measurements of the same round, their targets, and Markdown tables of both."""

from dataclasses import dataclass, replace
from statistics import median

RATE = "per second"
#: For each job or request: that of the tool's processes, of PostgreSQL and of the broker.
CPU = "CPU ms"
#: What PostgreSQL has read of the operation table and its indexes.
BUFFERS, ROWS = "buffers", "rows read"
CLAIMS = "claim statements per job"
STATEMENTS = "statements per second"
RATE_USED = "% of the rate used"
#: More is better of these. The targets of other units are upper bounds.
_HIGHER_IS_BETTER = (RATE, RATE_USED, "calls at once")


@dataclass(frozen=True)
class Comparison:
    """The ratio of two cases. Without a ``base``, the targets apply to the figure itself."""

    measured: str
    base: str | None
    must: float | None = None
    aim: float | None = None
    unit: str = RATE
    #: It is one of the few that ``--main`` measures.
    is_main: bool = False

    def reaches(self, value, target):
        return value >= target if self.unit in _HIGHER_IS_BETTER else value <= target


@dataclass(frozen=True)
class Result:
    comparison: Comparison
    #: For each round that has all its cases: the ratio, or the figure itself.
    values: list[float]
    #: Of the measured case and of its base, in those rounds.
    medians: list[float]
    #: For a rate, the same comparison of the CPU time. A rate flatters whoever leaves no core idle.
    cpu: Result | None = None

    @property
    def median(self):
        return round(median(self.values), 2)

    @property
    def verdict(self):
        asked = self.comparison
        if not self.values:
            return "**not measured**"
        if asked.must is None:
            is_reached = asked.aim is not None and asked.reaches(self.median, asked.aim)
            return "aim reached" if is_reached else ""
        if not asked.reaches(self.median, asked.must):
            return "**missed**"
        if asked.aim is None:
            return "reached"
        return "aim reached" if asked.reaches(self.median, asked.aim) else "must reached"


def main_cases(comparisons):
    """The names of the cases that the main comparisons need."""
    return {name for one in comparisons if one.is_main for name in (one.measured, one.base)}


def with_earlier(comparisons, label):
    """Compare each measured case with itself in an earlier commit, whose cases end in ``label``."""
    measured = {
        (one.measured, one.unit): None for one in comparisons if one.base or one.unit == CPU
    }
    return [Comparison(name, name + label, 1.0, unit=unit, is_main=True) for name, unit in measured]


def results(comparisons, figures):
    """``figures``: by case, a list with each round's figures by unit.

    A case may have fewer rounds than its base. Comparisons with a case that was not selected are
    left out.
    """
    found = []
    for one in comparisons:
        cases = [figures.get(name) for name in (one.measured, one.base) if name]
        if None not in cases:
            has_cpu = one.unit == RATE and all(CPU in each for case in cases for each in case)
            cpu = _result(replace(one, unit=CPU), cases) if has_cpu else None
            found.append(replace(_result(one, cases), cpu=cpu))
    return found


def _result(one, cases):
    rounds = list(zip(*([each[one.unit] for each in case] for case in cases), strict=False))
    values = [each[0] / each[1] if one.base else each[0] for each in rounds]
    return Result(one, values, [median(each) for each in zip(*rounds, strict=True)])


def number(value):
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def target_table(found):
    rows = [("Sekali", "Compared with", "Figures", "Ratio (range)", "Must", "Aim", "Verdict")]
    for one in found:
        asked, figures, ratio = one.comparison, "", ""
        if one.values:
            figures = f"{' / '.join(map(number, one.medians))} {asked.unit}"
        if one.values and asked.base:
            ratio = f"{one.median:.2f}"
            if len(one.values) > 1:
                ratio += f" ({min(one.values):.2f}-{max(one.values):.2f})"
        if one.values and one.cpu:
            figures += f"; {' / '.join(map(number, one.cpu.medians))} {CPU}"
            if asked.base:  # as jobs for each second of CPU, so that more is better in both
                ratio += f"; {1 / median(one.cpu.values):.2f} by CPU"
        sign = "≥" if asked.unit in _HIGHER_IS_BETTER else "≤"
        targets = ("" if each is None else f"{sign}{each:,g}" for each in (asked.must, asked.aim))
        rows.append((asked.measured, asked.base or "", figures, ratio, *targets, one.verdict))
    return _markdown(rows)


def summary(found):
    """The main comparisons of a whole run, and all others that missed their target."""
    return target_table(one for one in found if one.comparison.is_main or "**" in one.verdict)


def figure_table(figures):
    """The medians of everything that was measured."""
    measured = {name: rounds for name, rounds in figures.items() if rounds}
    units = list({unit: None for rounds in measured.values() for unit in rounds[0]})
    rows = [("Case", "Rounds", *units)]
    for name, rounds in measured.items():
        medians = {unit: number(median(each[unit] for each in rounds)) for unit in rounds[0]}
        rows.append((name, str(len(rounds)), *(medians.get(unit, "") for unit in units)))
    return _markdown(rows)


def _markdown(rows):
    head, *body = rows
    return "\n".join(f"| {' | '.join(row)} |" for row in (head, ["---"] * len(head), *body))
