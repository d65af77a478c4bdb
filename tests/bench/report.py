"""Ratios between measurements of the same round, their goals, and Markdown tables of both."""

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
#: Ends the name of a case that runs on the earlier commit.
EARLIER = ", on the earlier commit"
#: Stands for the spread of a case that has had only one round. Its rerun measures the spread.
USUAL_SPREAD = 0.15
#: More is better of these. The goals of other units are upper bounds.
_HIGHER_IS_BETTER = (RATE, RATE_USED, "calls at once")


@dataclass(frozen=True)
class Comparison:
    """The ratio of two cases. Without a ``base``, the goal applies to the figure itself."""

    measured: str
    base: str | None
    goal: float | None = None
    unit: str = RATE
    #: It is one of the few that ``--main`` measures.
    is_main: bool = False

    def shortfall(self, value, goal):
        """How far the value is on the bad side of the goal."""
        return goal - value if self.unit in _HIGHER_IS_BETTER else value - goal


@dataclass(frozen=True)
class Result:
    comparison: Comparison
    #: For each round that has all its cases: the ratio, or the figure itself.
    values: list[float]
    #: Of the measured case and of its base, in those rounds.
    medians: list[float]
    #: For a rate, the same comparison of the CPU time. A rate flatters whoever leaves no core idle.
    cpu: Result | None = None
    #: The ratio of the measured case to the same case on the earlier commit.
    change: Result | None = None
    is_regression: bool = False

    @property
    def median(self):
        return round(median(self.values), 2)

    @property
    def has_worsened(self):
        """Whether the loss against the earlier commit exceeds the spread between the rounds."""
        if not (self.change and self.change.values):
            return False
        values = self.change.values
        spread = max(values) - min(values) if len(values) > 1 else USUAL_SPREAD
        return self.comparison.shortfall(self.change.median, 1) > spread

    @property
    def verdict(self):
        goal = self.comparison.goal
        if not self.values:
            return "**not measured**"
        if self.is_regression:
            return "**regression**"
        if goal is None:
            return ""
        return "goal not reached" if self.comparison.shortfall(self.median, goal) > 0 else "reached"


def main_cases(comparisons):
    """The names of the cases that the main comparisons need."""
    return {name for one in comparisons if one.is_main for name in (one.measured, one.base)}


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
            twins = [figures.get(name) for name in (one.measured, one.measured + EARLIER)]
            change = None if None in twins else _result(one, twins)
            found.append(replace(_result(one, cases), cpu=cpu, change=change))
    return found


def with_regressions(found, rerun):
    """Mark each result that has worsened both at first and in a rerun.

    :param rerun: measures the cases with these names again, and returns their figures
    """
    names = {one.comparison.measured for one in found if one.has_worsened}
    figures = rerun(names | {name + EARLIER for name in names}) if names else {}

    def is_confirmed(one):
        (again,) = results([replace(one.comparison, base=None)], figures)
        return again.has_worsened

    return [replace(one, is_regression=one.has_worsened and is_confirmed(one)) for one in found]


def _result(one, cases):
    rounds = list(zip(*([each[one.unit] for each in case] for case in cases), strict=False))
    values = [_ratio(*each) if len(cases) == 2 else each[0] for each in rounds]
    return Result(one, values, [median(each) for each in zip(*rounds, strict=True)])


def _ratio(figure, base):
    """A count may be zero, such as that of lost claims. Each one then counts as a whole."""
    return figure / base if base else 1 + figure


def number(value):
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _with_range(ratios):
    if not (ratios and ratios.values):
        return ""
    spread = f" ({min(ratios.values):.2f}-{max(ratios.values):.2f})"
    return f"{ratios.median:.2f}{spread * (len(ratios.values) > 1)}"


def goal_table(found):
    rows = [("Sekali", "Compared with", "Figures", "Ratio (range)", "Goal", "Change", "Verdict")]
    for one in found:
        asked, figures = one.comparison, ""
        ratio = _with_range(one) if asked.base else ""
        if one.values:
            figures = f"{' / '.join(map(number, one.medians))} {asked.unit}"
        if one.values and one.cpu:
            figures += f"; {' / '.join(map(number, one.cpu.medians))} {CPU}"
            if asked.base:  # as jobs for each second of CPU, so that more is better in both
                ratio += f"; {1 / median(one.cpu.values):.2f} by CPU"
        sign = "≥" if asked.unit in _HIGHER_IS_BETTER else "≤"
        goal = "" if asked.goal is None else f"{sign}{asked.goal:,g}"
        change = _with_range(one.change)
        rows.append((asked.measured, asked.base or "", figures, ratio, goal, change, one.verdict))
    return _markdown(rows)


def summary(found):
    """The main comparisons of a whole run, and each regression or failed measurement."""
    return goal_table(one for one in found if one.comparison.is_main or "**" in one.verdict)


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
