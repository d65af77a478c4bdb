"""The rounds of ``make bench``, and the ratios and verdicts that it prints."""

import math
from types import SimpleNamespace

import pytest

from tests.bench import rounds
from tests.bench.report import (
    CPU,
    EARLIER,
    RATE,
    Comparison,
    figure_table,
    goal_table,
    main_cases,
    results,
    summary,
    with_regressions,
)

pytestmark = pytest.mark.slow


def figures(unit=RATE, **cases):
    return {name: [{unit: value} for value in values] for name, values in cases.items()}


def case(measure, count=3):
    return rounds.Case(SimpleNamespace(open=lambda: None), measure, count)


def test_rates_of_the_same_round_are_compared():
    """The machine was ten times slower in the second round, but the ratio is about the same."""
    rates = figures(ours=[200, 24, 180, 5], theirs=[100, 10, 100])
    (ratio,) = results([Comparison("ours", "theirs")], rates)
    assert ratio.values == pytest.approx([2.0, 2.4, 1.8])
    assert ratio.median == 2.0


@pytest.mark.parametrize(
    ("unit", "goal", "said"),
    [
        (RATE, 1.3, "≥1.3 |  | goal not reached |"),
        (RATE, 0.95, "≥0.95 |  | reached |"),
        (RATE, None, " |  |  |"),
        ("MiB", 1.1, "≤1.1 |  | reached |"),
        ("MiB", 0.9, "≤0.9 |  | goal not reached |"),
    ],
)
def test_a_ratio_stands_beside_its_goal(unit, goal, said):
    measured = figures(unit, ours=[90, 95, 99], theirs=[100, 100, 100])
    found = results([Comparison("ours", "theirs", goal, unit=unit)], measured)
    assert goal_table(found).endswith(f"| 95 / 100 {unit} | 0.95 (0.90-0.99) | {said}")


def test_each_rate_is_shown_with_its_cpu_time():
    measured = {"ours": [{RATE: 98, CPU: 2.5}], "theirs": [{RATE: 100, CPU: 1.6}]}
    table = goal_table(results([Comparison("ours", "theirs")], measured))
    assert "| 98 / 100 per second; 2.5 / 1.6 CPU ms | 0.98; 0.64 by CPU |" in table


@pytest.mark.parametrize(("lost", "verdict"), [(0, "reached"), (1, "goal not reached")])
def test_a_figure_without_a_base_is_judged_itself(lost, verdict):
    found = results([Comparison("ours", None, 0, unit="lost")], figures("lost", ours=[lost]))
    assert goal_table(found).endswith(f"| ours |  | {lost} lost |  | ≤0 |  | {verdict} |")


def beside_earlier(unit, now, earlier):
    return figures(unit, **{"ours": now, "ours" + EARLIER: earlier})


@pytest.mark.parametrize(
    ("unit", "first", "again", "verdict"),
    [
        (RATE, [79, 80, 82], [78, 81, 83], "**regression**"),
        (CPU, [120, 121, 125], [118, 120, 122], "**regression**"),
        (RATE, [80], [78, 81, 83], "**regression**"),
        (RATE, [90], None, ""),  # one round has no spread, so the usual one counts
        (RATE, [79, 80, 82], [95, 101, 103], ""),  # the rerun doesn't confirm the loss
        (RATE, [70, 90, 105], None, ""),  # the loss is within the spread
        (CPU, [79, 80, 82], None, ""),  # less is better
    ],
)
def test_a_regression_exceeds_the_spread_and_shows_again_in_a_rerun(unit, first, again, verdict):
    def rerun(names):
        assert again
        assert names == {"ours", "ours" + EARLIER}
        return beside_earlier(unit, again, [100] * 3)

    found = results([Comparison("ours", None, unit=unit)], beside_earlier(unit, first, [100] * 3))
    assert [one.verdict for one in with_regressions(found, rerun)] == [verdict]


@pytest.mark.parametrize(("lost", "has_worsened"), [(0, False), (1, True)])
def test_a_count_is_compared_with_an_earlier_zero(lost, has_worsened):
    asked = [Comparison("ours", None, unit="lost")]
    (found,) = results(asked, beside_earlier("lost", [lost], [0]))
    assert found.has_worsened == has_worsened


def test_the_summary_has_the_main_comparisons_and_every_regression():
    asked = [
        Comparison("main", "theirs", 1, is_main=True),
        Comparison("ours", "theirs", 1),
        Comparison("slow", "theirs", 1),
    ]
    assert main_cases(asked) == {"main", "theirs"}
    measured = figures(main=[9], slow=[1], theirs=[10]) | beside_earlier(RATE, [5], [10])
    rows = summary(with_regressions(results(asked, measured), lambda _: measured)).splitlines()
    assert [row.split()[1] for row in rows[2:]] == ["main", "ours"]
    assert rows[-1].endswith("| 0.50 | ≥1 | 0.50 | **regression** |")


def test_a_failing_case_leaves_the_others_their_results():
    def in_turns(_):
        yield
        return {RATE: 2}

    cases = {"ours": case(in_turns), "broken": case(lambda _: 1 / 0), "once": case(in_turns, 1)}
    measured, errors = rounds.run(cases, math.inf)
    assert measured == figures(ours=[2, 2, 2], broken=[], once=[2])
    assert list(errors) == ["broken"]
    assert "ZeroDivisionError" in errors["broken"]
    asked = [Comparison("ours", base, 1) for base in ("broken", "once", "not selected")]
    assert [one.verdict for one in results(asked, measured)] == ["**not measured**", "reached"]
    assert figure_table(measured).endswith("| ours | 3 | 2 |\n| once | 1 | 2 |")


def test_only_the_first_round_runs_after_the_deadline():
    measured, _ = rounds.run({"ours": case(lambda _: {RATE: 2})}, -math.inf)
    assert measured == figures(ours=[2])
