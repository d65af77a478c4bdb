"""A process keeps its kinds for good, so a test that changes them must work on a copy."""

from collections.abc import Iterator

import pytest

from locks.cache import entries
from operations import submission
from operations.kinds import registry


@pytest.fixture
def own_kinds(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The test may declare and remove kinds, and they may refuse its operations."""
    monkeypatch.setattr(registry, "_kinds", dict(registry._kinds))
    monkeypatch.setattr(submission, "_refused_until", {})
    before = [(entry.invalidated_by, list(entry.invalidated_by)) for entry in entries()]
    yield
    for kinds, earlier in before:
        kinds[:] = earlier


@pytest.fixture(autouse=True)
def _kinds_stay_as_they_are() -> Iterator[None]:
    """Fail the test that makes a change, instead of a later one that meets it."""
    kinds, refusals = registry._kinds, submission._refused_until
    before, refused = dict(kinds), dict(refusals)
    yield
    changed = {name for name in {*before, *kinds} if before.get(name) is not kinds.get(name)}
    changed |= {name for (_, name), _ in refusals.items() - refused.items()}
    if changed:
        pytest.fail(f"Use the fixture own_kinds: the test has changed {sorted(changed)}.")
