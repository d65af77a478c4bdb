"""The rounds of ``make bench``, and the ratios and verdicts that it prints."""

import math
from types import SimpleNamespace

import pytest

from tests.bench import rounds
from tests.bench.report import (
    CPU,
    RATE,
    Comparison,
    figure_table,
    main_cases,
    results,
    summary,
    target_table,
    with_earlier,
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
    ("unit", "targets", "said"),
    [
        (RATE, (1.3,), "≥1.3 |  | **missed** |"),
        (RATE, (0.95,), "≥0.95 |  | reached |"),
        (RATE, (0.85, 1.1), "≥0.85 | ≥1.1 | must reached |"),
        (RATE, (), " |  |  |"),
        ("MiB", (1.3, 1.1), "≤1.3 | ≤1.1 | aim reached |"),
        ("MiB", (0.9,), "≤0.9 |  | **missed** |"),
    ],
)
def test_a_ratio_is_judged_by_its_targets(unit, targets, said):
    measured = figures(unit, ours=[90, 95, 99], theirs=[100, 100, 100])
    found = results([Comparison("ours", "theirs", *targets, unit=unit)], measured)
    assert target_table(found).endswith(f"| 95 / 100 {unit} | 0.95 (0.90-0.99) | {said}")


def test_each_rate_is_shown_with_its_cpu_time():
    measured = {"ours": [{RATE: 98, CPU: 2.5}], "theirs": [{RATE: 100, CPU: 1.6}]}
    table = target_table(results([Comparison("ours", "theirs")], measured))
    assert "| 98 / 100 per second; 2.5 / 1.6 CPU ms | 0.98; 0.64 by CPU |" in table


@pytest.mark.parametrize(("lost", "verdict"), [(0, "reached"), (1, "**missed**")])
def test_a_figure_without_a_base_is_judged_itself(lost, verdict):
    found = results([Comparison("ours", None, 0, unit="lost")], figures("lost", ours=[lost]))
    assert target_table(found).endswith(f"| ours |  | {lost} lost |  | ≤0 |  | {verdict} |")


def test_the_summary_has_the_main_comparisons_and_every_miss():
    asked = [
        Comparison("main", "theirs", 0.5, is_main=True),
        Comparison("slow", "theirs", 0.5),
        Comparison("fast", "theirs", 0.5),
    ]
    assert main_cases(asked) == {"main", "theirs"}
    rows = summary(results(asked, figures(main=[9], slow=[1], fast=[9], theirs=[10]))).splitlines()
    assert [row.split()[1] for row in rows[2:]] == ["main", "slow"]


def test_a_case_must_be_as_good_as_in_an_earlier_commit():
    asked = with_earlier([Comparison("ours", "one", 5), Comparison("ours", "other")], "_before")
    (found,) = results(asked, figures(ours=[9], ours_before=[10]))
    assert (found.median, found.verdict) == (0.9, "**missed**")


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
