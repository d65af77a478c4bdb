"""The hooks of ``pytest --sekali-faults``.

The extra runs come after the ordinary ones, so that they can't change the outcome of a test. Only
the tests that empty the database come later still, because earlier tests may need its rows.
"""

import random
import sys
import time
import warnings
from collections import Counter
from collections.abc import Generator
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

import pytest
from django.apps import apps
from django.test import TestCase, TransactionTestCase

from operations.testing.faults.hooks import replaced
from operations.testing.faults.network import Guard
from operations.testing.faults.report import Tally
from operations.testing.faults.stand_ins import StandIns
lazy from operations.testing.faults.reruns import Reruns
lazy from operations.testing.faults.run import Run
lazy from operations.testing.faults.search import Search

_Wrapper = Generator[None, Any]


def register(config: Any) -> None:
    accepted = {}
    for line in config.getini("sekali_accepted"):
        id, _, reason = line.partition(" ")
        if not reason.strip():
            raise pytest.UsageError(f"sekali_accepted: write a reason after {id}.")
        accepted[id] = reason
    config.pluginmanager.register(_Plugin(config, accepted), "sekali-faults")


class _Plugin:
    def __init__(self, config: Any, accepted: dict[str, str]) -> None:
        self._config, self._accepted = config, accepted
        self._declared: list[str] = config.getini("sekali_effects")
        self._tally, self._seen = Tally(), Counter[Any]()
        self._guard, self._stand_ins = Guard(), StandIns()
        self._reruns: Any = None
        #: The tests to run again, each with the seconds that it took, and the one whose turn it is.
        self._queue: list[tuple[Any, float]] = []
        self._audited: Any = None
        self._outcomes, self._reached = list[str](), list[str]()
        self._at_end = ExitStack()
        config.add_cleanup(self._at_end.close)

    def _load(self) -> bool:
        """Import the modules that need Django's apps. Return False if Sekali's isn't among them."""
        if self._reruns is None and apps.ready and apps.is_installed("operations"):
            self._reruns = Reruns(self._guard, self._stand_ins)
            self._at_end.enter_context(self._stand_ins.marking())
        return self._reruns is not None

    @pytest.hookimpl(hookwrapper=True, tryfirst=True)
    def pytest_runtest_protocol(self, item: Any, nextitem: Any) -> _Wrapper:
        if not self._load():
            yield
            return
        state = item.session._setupstate
        is_pause = nextitem is None or (_empties_database(nextitem) and not _empties_database(item))
        tear_down, started = state.teardown_exact, time.monotonic()
        self._outcomes, self._reached = [], []
        with ExitStack() as stack:
            if is_pause:  # keep the session's fixtures, such as the database
                stack.enter_context(
                    replaced(state, "teardown_exact", lambda _: tear_down(item.session))
                )
            used = stack.enter_context(self._reruns.noticing())
            outcome = yield
        if used and set(self._outcomes) == {"passed"} and hasattr(item, "_initrequest"):
            self._tally.ran |= used & self._reruns.tasks
            if self._reached:
                self._tally.connecting[item.nodeid] = self._reached[0]
            else:
                self._queue.append((item, time.monotonic() - started))
        if is_pause and not outcome.excinfo:
            if not (item.session.shouldfail or item.session.shouldstop):
                self._audit(item.session)
            call = pytest.CallInfo.from_call(partial(tear_down, nextitem), "teardown")
            if call.excinfo:
                report = pytest.TestReport.from_item_and_call(item, call)
                item.ihook.pytest_runtest_logreport(report=report)

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_call(self) -> _Wrapper:
        """Watch one phase of a test. Between the phases, plugins use their own connections."""
        with ExitStack() as stack:
            if self._reruns:
                self._reruns.watch_tasks()  # a fixture may have imported more
            if self._reruns and not self._audited:
                stack.enter_context(self._guard.watching(self._reached, blocks=False))
            yield

    pytest_runtest_setup = pytest_runtest_teardown = pytest_runtest_call

    def pytest_runtest_logreport(self, report: Any) -> None:
        self._outcomes.append("xpassed" if hasattr(report, "wasxfail") else report.outcome)

    @pytest.hookimpl(hookwrapper=True)
    def pytest_fixture_setup(self, fixturedef: Any) -> _Wrapper:
        """Give a shared fixture its own seed, since only one of the extra runs sets it up."""
        is_shared = self._audited and fixturedef.scope != "function"
        if is_shared:
            self._reruns.seed(fixturedef.argname)
        yield
        if is_shared:
            self._reruns.seed(self._audited.nodeid)

    def _audit(self, session: Any) -> None:
        queue, self._queue, chance = self._queue, [], random.getstate()
        for number, (item, seconds) in enumerate(queue, start=1):
            self._show_progress(number, len(queue))
            self._audited = item
            self._tally.counts["tests"] += 1
            _leave_for(session, item)
            run_test = partial(self._run, item, max(30, 10 * seconds))
            try:
                Search(item.nodeid, run_test, self._tally, self._seen).explore()
            except Exception as error:  # noqa: BLE001  (the other tests can still be audited)
                self._tally.doubt(f"Sekali has failed with {error!r:.200}", item.nodeid)
        self._audited = None
        _leave_for(session, session)
        random.setstate(chance)

    def _run(self, item: Any, seconds: float, fault: Any, *, moves_clock: bool = False) -> Any:
        self._tally.counts["runs"] += 1
        run = Run(fault, self._declared, self._tally, moves_clock=moves_clock)
        self._reruns.run(item, run, seconds)
        return run

    def _show_progress(self, number: int, total: int) -> None:
        """Write a line for each tenth of the tests. A worker of xdist has only its stderr."""
        if number == 1 or number * 10 // total > (number - 1) * 10 // total:
            text = f"Sekali faults: test {number} of {total}, {len(self._tally.findings)} found"
            if worker := getattr(self._config, "workerinput", None):
                sys.stderr.write(f"\n[{worker['workerid']}] {text}")
                sys.stderr.flush()
            elif terminal := self._config.pluginmanager.get_plugin("terminalreporter"):
                terminal.write(f"\n{text}", flush=True)

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        if data := getattr(node, "workeroutput", {}).get("sekali_faults"):
            self._tally.merge(data)
        else:
            self._tally.doubt("a worker of xdist has crashed", node.gateway.id)

    @pytest.hookimpl(tryfirst=True)
    def pytest_sessionfinish(self, session: Any) -> None:
        if self._load():
            self._tally.tasks |= self._reruns.all_tasks()
        for item, _ in self._queue:
            self._tally.doubt("the session has ended early", item.nodeid)
        if hasattr(self._config, "workeroutput"):
            self._config.workeroutput["sekali_faults"] = self._tally.as_data()
            return
        is_open = any(not each.is_note for each in self._tally.unaccepted(self._accepted))
        if not session.exitstatus and (is_open or not (self._tally.tried or self._tally.views)):
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: Any) -> None:
        terminalreporter.section("Sekali faults")
        for line in self._tally.summary(self._accepted, self._declared):
            terminalreporter.line(line)


def _leave_for(session: Any, node: Any) -> None:
    """Tear down the fixtures of classes and modules that ``node`` doesn't need."""
    with warnings.catch_warnings(record=True), suppress(Exception, pytest.fail.Exception):
        session._setupstate.teardown_exact(node)


def _empties_database(item: Any) -> bool:
    cls = getattr(item, "cls", None)
    if cls and issubclass(cls, TransactionTestCase):
        return not issubclass(cls, TestCase)
    if marker := item.get_closest_marker("django_db"):
        options = marker.kwargs
        if any(marker.args[:2]) or options.get("transaction") or options.get("reset_sequences"):
            return True
    return bool({"transactional_db", "live_server"} & set(getattr(item, "fixturenames", ())))
