"""Compares the two sides."""

from dataclasses import dataclass

#: The least share of the runs that must be durable.
DURABLE_SHARE = 0.95


@dataclass(frozen=True)
class Run:
    """What one side did."""

    #: By test: "passed", "failed" or "skipped".
    outcomes: dict[str, str]
    #: How often the worker ran a task.
    runs: int
    #: By task: how many of its runs the store did not count.
    not_durable: dict[str, int]

    @property
    def passed(self):
        return {test for test, outcome in self.outcomes.items() if outcome == "passed"}

    @property
    def durable_runs(self):
        return self.runs - sum(self.not_durable.values())


def faults(plain, durable):
    """Why the durable side is not good enough; nothing if it is."""
    found = [
        f"{durable.outcomes.get(test, 'did not run')}: {test}"
        for test in sorted(plain.passed - durable.passed)
    ]
    if not plain.passed:
        found.append("no test passed on plain Celery, so there is nothing to compare")
    if not durable.runs or durable.durable_runs < DURABLE_SHARE * durable.runs:
        found.append(f"too few runs were durable; these were not: {durable.not_durable}")
    return found
