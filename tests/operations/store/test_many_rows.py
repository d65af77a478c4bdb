"""An operation costs the same however many others are stored."""

import os
from types import SimpleNamespace

import pytest

from tests.lab.services import DATABASE, Lab
from tests.operations.store.large_table import costs, store

pytestmark = pytest.mark.release

#: ``MANY_ROWS=5000000`` takes some minutes and 6 GB.
FEW, MANY = 10_000, int(os.environ.get("MANY_ROWS", "300000"))


@pytest.mark.new_database
@pytest.mark.timeout(1800)
@pytest.mark.usefixtures("database", "broker", "locks", "cache_server")
def test_each_step_costs_about_the_same_with_many_rows(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """At most a fifth more pages, and one for an index that is deeper now."""
    # Otherwise slower rounds would include more of the periodic steps.
    for module in (
        "operations.running.dispatch.dispatcher",
        "operations.store.controls.load_shedding",
    ):
        monkeypatch.setattr(f"{module}.time", SimpleNamespace(monotonic=lambda: 1.0))
    with lab.postgres.connect(f"{DATABASE}_one") as observer:
        store(observer, 1, FEW)
        few = costs(observer)
        store(observer, FEW + 1, MANY)
        many = costs(observer)
    assert {step: (few[step], many[step]) for step in few if many[step] > 1.2 * few[step] + 1} == {}
