"""A process keeps its kinds for good, so a test that changes them must say so."""

from collections.abc import Iterator

import pytest

from config import celery_app
from locks.cache import entries
from operations.calling import submission
from operations.celery.tasks import declaration, durability
from operations.definitions import registry
from operations.store.accepting import deployments
from sekali import discovery


class KindsBefore:
    """The kinds of this process before a test, and which of them had refused operations."""

    def __init__(self) -> None:
        self.may_change = False
        # ``monkeypatch`` may replace a table, and put it back only after :meth:`restore`.
        self._tables = registry._kinds, submission._refused_until
        self._kinds, self._refusals = dict(registry._kinds), dict(submission._refused_until)
        self._tasks = declaration.tasks, dict(declaration.tasks)
        self._invalidators = [(each.invalidated_by, [*each.invalidated_by]) for each in entries()]
        self._postponed = discovery.postponed, [*discovery.postponed]

    def restore(self) -> None:
        """Undo any change. One that was not announced fails the test."""
        kinds, refusals = self._tables
        changed = {n for n in {*self._kinds, *kinds} if self._kinds.get(n) is not kinds.get(n)}
        changed |= {name for (_, name), _ in refusals.items() - self._refusals.items()}
        # A test's own application has its own copy of each of the shop's shared tasks.
        for table, before in ((kinds, self._kinds), (refusals, self._refusals), self._tasks):
            if list(table.items()) != list(before.items()):
                table.clear()
                table.update(before)
        for names, earlier in self._invalidators:
            names[:] = earlier
        # A later test's command would declare the tasks of an application that this test has made.
        postponed, inherited = self._postponed
        postponed[:] = [each for each in postponed if each in inherited]
        if changed and not self.may_change:
            pytest.fail(f"Use the fixture own_kinds: the test has changed {sorted(changed)}.")


@pytest.fixture(scope="session", autouse=True)
def _shop_tasks_are_declared() -> None:
    """Otherwise the first test that opens a page or runs a command would declare them."""
    discovery.finish_for_operators()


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


@pytest.fixture
def without_shop_tasks(own_kinds: None) -> Iterator[None]:
    """The process has no durable Celery application, except those that the test makes."""
    tables = durability.applications, deployments.applications
    entries_of_shop = [table.pop(celery_app) for table in tables]
    for name in [kind.name for kind in registry.kinds() if kind.task]:
        del registry._kinds[name]
    yield
    for table, entry in zip(tables, entries_of_shop, strict=True):
        table.clear()
        table[celery_app] = entry
