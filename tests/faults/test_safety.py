"""The extra runs change no test's outcome, and reach no server."""

import re
import socket
from contextlib import suppress

import pytest

from deploy.local.ports import HOST
from tests.faults.audit import run_pytest

pytestmark = pytest.mark.slow

EXPECTED = [
    "shop.tasks.dun:lost:shop.tasks.provider.notify",
    "shop.tasks.flag:lost:shop.Order",
    "shop.tasks.pay:lost:shop.tasks.award_points",
    "shop.tasks.charge:repeated:shop.tasks.provider.charge",
    "shop.tasks.newsletter:repeated:mail",
    "shop.tasks.post:repeated:POST",
    "shop.tasks.nightly:race:shop.Item",
]


def run_with_listener(project, *arguments, **env):
    """Return the audit, and how many connections a server has got meanwhile."""
    options = "--sekali-faults", "-o", "sekali_effects=*.provider.charge *.provider.notify"
    with socket.create_server((HOST, 0)) as listener:
        port, count = str(listener.getsockname()[1]), 0
        audit = run_pytest(project, *options, *arguments, "check_safety.py", LISTENER=port, **env)
        listener.setblocking(False)
        with suppress(BlockingIOError):
            while True:
                listener.accept()[0].close()
                count += 1
    return audit, count


@pytest.fixture(scope="module")
def result(project):
    return run_with_listener(project, "-W", "error")


def test_each_test_keeps_its_outcome(result):
    audit, _ = result
    assert re.search(r"= 18 passed, 1 xfailed in [^f]* =", audit.output), audit.output


def test_each_kind_of_test_and_mock_shows_its_mistake_once(result):
    audit, _ = result
    assert audit.ids == EXPECTED


def test_no_extra_run_reaches_a_server(result):
    audit, connections = result

    assert connections == 2  # those of the ordinary runs
    skipped = re.search(r"tried to reach another server \(2\): (.*)", audit.text)[1]
    assert re.findall(r"::(\w+)", skipped) == ["test_reaches_a_server", "test_uses_that_connection"]
    assert re.findall(r"(?m)^    \d+: (.*), as in \S+::(\w+)", audit.output) == [
        ("the run would reach another server", "test_reaches_a_server_only_after_a_fault")
    ]


def test_failures_and_errors_of_the_last_teardown_are_still_reported(project):
    audit, _ = run_with_listener(project, "-k", "fails or counts", BAD_TEARDOWN="1")

    assert re.search(r"= 1 failed, 1 passed, \d+ deselected, 1 error in", audit.output)
    assert audit.ids == []


def test_the_workers_of_xdist_make_one_report(project, migrated_template):
    names = [f"{project.env['PGDATABASE']}_gw{number}" for number in range(2)]
    for name in names:
        project.lab.postgres.create(name, migrated_template)
    audit, _ = run_with_listener(project, "-p", "xdist.plugin", "-n2", "-k", "known or responses")
    for name in names:
        project.lab.postgres.drop(name)

    assert audit.ids == [EXPECTED[2], EXPECTED[5]], audit.output
    assert audit.exit_code == 1
    assert "extra runs of 4 tests." in audit.text
    assert "[gw0] Sekali faults: test 1 of" in audit.output


@pytest.mark.release
def test_a_real_redis_is_no_other_server(project):
    project.lab.broker.start()
    test = "check_programs.py::test_program[charge]"
    audit = run_pytest(project, "--sekali-faults", test, REDIS=project.lab.broker.url)

    assert audit.ids == ["shop.tasks.charge:repeated:shop.provider.charge"]
