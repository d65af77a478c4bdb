"""Keeps a parallel run short, and reports where its time went."""

import fcntl
import gc
import time
from collections import Counter

import psutil
import pytest
from hypothesis.internal.conjecture import providers

from tests.lab.suites import suite_of

#: The files that take longest, as the end of a full run lists them.
LONGEST = (
    "tests/host/test_supported_versions.py",
    "tests/deploy/test_make_up.py",
    "tests/host/test_host_project.py",
    "tests/docs/test_tutorial.py",
    "tests/own_worker/test_failures.py",
    "tests/operations/engine/pulling/test_ordinary_code.py",
    "tests/differential/test_database.py",
    "tests/recipes/test_faults.py",
    "tests/upgrade/test_stored_data.py",
    "tests/deploy/test_prometheus.py",
    "tests/operations/engine/broker/test_crash_points.py",
    "tests/operations/engine/broker/test_load.py",
    "tests/upgrade/test_celery_workers.py",
    # These are long only in the release suite.
    "tests/failure_lab/test_failure_lab.py",
    "tests/failover/test_rabbitmq_cluster.py",
    "tests/incidents/test_incidents.py",
    "tests/incidents/test_bulk_actions.py",
    "tests/own_worker/test_add_ons.py",
    "tests/own_worker/test_kept_sessions.py",
    "tests/own_worker/test_pools.py",
    "tests/differential/test_set_ups.py",
    "tests/operations/engine/pulling/test_sekali_worker.py",
    "tests/operations/engine/broker/test_rolling_deploy.py",
)
#: Roughly the seconds that a test with such a fixture takes.
_COSTS = {"stack": 3, "platform": 3, "site": 3, "new_shop": 5, "new_service": 5, "database": 0.15}

# Until the end of the collection. Loading Django and the tests leaves hardly any garbage.
gc.disable()


def _file_of(test):
    return test.nodeid.partition("::")[0]


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(items):
    """Long files come first. At the end, one would keep a process busy while the others idle."""
    seconds = Counter()
    for item in items:
        cost = max((_COSTS.get(name, 0) for name in getattr(item, "fixturenames", ())), default=0)
        seconds[_file_of(item)] += 0.05 + cost
    slow = {_file_of(item) for item in items if suite_of(item) != "quick"}
    place = {file: number for number, file in enumerate(LONGEST) if file in slow}
    rank = {file: (place.get(file, len(LONGEST)), -took, file) for file, took in seconds.items()}
    items.sort(key=lambda item: rank[_file_of(item)])


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """What collecting imports stays for good, so the garbage collector need not look at it."""
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(100_000)  # most of what a test allocates is gone by then
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    """One process rewrites the assertions of a file, and the others find them in the cache."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open("rb") as source:
        fcntl.flock(source, fcntl.LOCK_EX)
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Only ``-rP`` shows the output of a test that has passed, so no other run passes it on."""
    report = yield
    if report.passed and not {"P", "A"} & set(item.config.option.reportchars):
        report.sections = []
    return report


class Report:
    """Lists the longest files of a run of over a minute, and how busy the CPUs were."""

    def __init__(self):
        self._seconds = Counter()
        self._started = time.monotonic()
        self._cpu = psutil.cpu_times()

    def pytest_runtest_logreport(self, report):
        self._seconds[_file_of(report)] += report.duration

    def pytest_terminal_summary(self, terminalreporter):
        took = time.monotonic() - self._started
        if took < 60 or len(self._seconds) < 20:
            return
        idle = (psutil.cpu_times().idle - self._cpu.idle) / psutil.cpu_count() / took
        terminalreporter.section(f"longest files; the CPUs were {idle:.0%} idle")
        for file, seconds in self._seconds.most_common(40):
            terminalreporter.line(f"{seconds:6.0f} s  {file}")


def pytest_configure(config):
    config.pluginmanager.register(Report(), "lab-report")
    # Hypothesis would parse the whole repository in each process, for constants to try as values.
    # Any edit would then also change the examples of tests with a fixed seed.
    providers._get_local_constants = providers.Constants
