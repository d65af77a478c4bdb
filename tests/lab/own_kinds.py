"""A process keeps its kinds for good, so a test that changes them must say so."""

from collections.abc import Iterator

import pytest

from locks.cache import entries
from operations import submission
from operations.kinds import registry


class KindsBefore:
    """The kinds of this process before a test, and which of them had refused operations."""

    def __init__(self) -> None:
        self.may_change = False
        # ``monkeypatch`` may replace a table, and put it back only after :meth:`restore`.
        self._tables = registry._kinds, submission._refused_until
        self._kinds, self._refusals = dict(registry._kinds), dict(submission._refused_until)
        self._invalidators = [(each.invalidated_by, [*each.invalidated_by]) for each in entries()]

    def restore(self) -> None:
        """Undo any change. One that was not announced fails the test."""
        kinds, refusals = self._tables
        changed = {n for n in {*self._kinds, *kinds} if self._kinds.get(n) is not kinds.get(n)}
        changed |= {name for (_, name), _ in refusals.items() - self._refusals.items()}
        for table, before in ((kinds, self._kinds), (refusals, self._refusals)):
            if list(table.items()) != list(before.items()):
                table.clear()
                table.update(before)
        for names, earlier in self._invalidators:
            names[:] = earlier
        if changed and not self.may_change:
            pytest.fail(f"Use the fixture own_kinds: the test has changed {sorted(changed)}.")


@pytest.fixture(autouse=True)
def kinds_before() -> Iterator[KindsBefore]:
    """Fails the test that makes a change, instead of a later one that meets it."""
    before = KindsBefore()
    yield before
    before.restore()


@pytest.fixture
def own_kinds(kinds_before: KindsBefore) -> None:
    """The test may declare and remove kinds, and they may refuse its operations."""
    kinds_before.may_change = True
