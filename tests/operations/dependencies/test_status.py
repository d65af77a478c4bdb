"""The status of dependencies, for operators."""

import json
import secrets
from contextlib import suppress
from io import StringIO

import pytest
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client as Browser

from inventory.supplier_dependency import SUPPLIER
from operations import DependencyError, NotReady
from operations.dependencies import (
    BreakerPolicy,
    Dependency,
    RetryBudget,
    SharedStateUnavailable,
    list_statuses,
)
from tests.lab.processes import Stack
from tests.lab.services import ValkeyServer
from tests.lab.waiting import wait_until
from tests.operations.dependencies.breaker_calls import listed_call
from tests.operations.dependencies.bulkhead_places import a_pool
from tests.operations.dependencies.fake_supplier import FakeSupplier
from tests.operations.dependencies.supplier_calls import many

pytestmark = pytest.mark.slow


@pytest.fixture
def dependency(locks: ValkeyServer) -> Dependency:
    return Dependency(
        f"test-{secrets.token_hex(4)}",
        connect_timeout=0.2,
        total_timeout=0.5,
        breaker=BreakerPolicy(
            window=30, minimum=5, cooldown=60, longest_cooldown=60, ramp_start=3, ramp=20
        ),
        budget=RetryBudget(share=0.5, floor=0.1, window=100),
    )


def call(dependency: Dependency, *, fails: bool = False, retry: bool = False) -> None:
    with suppress(NotReady, DependencyError), listed_call(dependency, retry=retry):
        if fails:
            raise DependencyError(dependency.name)


def test_a_dependency_without_calls(dependency: Dependency) -> None:
    state = dependency.status()
    assert (state.state, state.calls_per_second, state.failure_ratio) == ("closed", 0, None)
    assert (state.budget_left, state.calls_under_way, state.workers) == (10, 0, [])
    assert state.name in [known.name for known in list_statuses()]


def test_calls_failures_and_the_budget_are_counted(dependency: Dependency) -> None:
    for _ in range(8):
        call(dependency)
    for _ in range(3):
        call(dependency, retry=True)
    call(dependency, fails=True)
    state = dependency.status()
    assert state.state == "closed"
    assert state.calls_per_second == 12 / 30
    assert state.failure_ratio == round(1 / 12, 4)
    assert state.budget_left == 10 + 0.5 * 9 - 3


def test_the_status_shows_each_state_of_the_breaker(dependency: Dependency, pass_time) -> None:
    for _ in range(5):
        call(dependency, fails=True)
    state = dependency.status()
    assert state.state == "open"
    assert 0 < state.opens_in <= 60
    pass_time(60)
    assert dependency.status().state == "half-open"
    call(dependency)
    state = dependency.status()
    assert state.state == "recovering"
    assert state.recovery_rate is not None
    assert state.recovery_rate >= 3


def test_calls_under_way_are_counted_for_each_worker(dependency: Dependency) -> None:
    """A call whose process was killed is forgotten after a time."""
    with a_pool(4), dependency.call():
        state = dependency.status()
        assert state.calls_under_way == 1
        assert [(share.calls, share.places) for share in state.workers] == [(1, 3)]
        assert state.share_in_use == pytest.approx(1 / 3)
    assert dependency.status().calls_under_way == 0
    assert dependency._admit("killed", first=True, retry=False).allowed
    assert dependency.status().calls_under_way == 1
    wait_until(lambda: dependency.status().calls_under_way == 0)


def command(*options: str) -> tuple[int, str, str]:
    """Run the command. Returns its exit status, stdout and stderr."""
    out, err = StringIO(), StringIO()
    try:
        call_command("sekali", "services", "list", *options, stdout=out, stderr=err)
    except SystemExit as end:
        return int(str(end.code)), out.getvalue(), err.getvalue()
    return 0, out.getvalue(), err.getvalue()


def test_the_command_lists_every_dependency(dependency: Dependency) -> None:
    for _ in range(5):
        call(dependency, fails=True)
    status, text, _ = command()
    assert status == 0
    (line,) = [line for line in text.splitlines() if line.startswith(dependency.name)]
    assert "open, next trial call in" in line
    told = json.loads(command("--json")[1])
    assert told["shared"] is True
    by_name = {state["name"]: state for state in told["dependencies"]}
    assert by_name[dependency.name]["state"] == "open"
    assert by_name.keys() >= {"payments", "supplier"}


@pytest.mark.parametrize("how", ["killed", "frozen"])
@pytest.mark.production_timeouts
def test_without_the_server_the_command_fails_in_time(
    dependency: Dependency, locks: ValkeyServer, how: str
) -> None:
    call(dependency)
    (locks.kill if how == "killed" else locks.stop)()
    status, text, said = command("--json")
    assert status == 1
    assert json.loads(text) == {"shared": False, "dependencies": []}
    assert "does not respond" in said
    assert "a breaker of its own" in command()[2]
    with pytest.raises(SharedStateUnavailable, match="The lease server"):
        list_statuses()


@pytest.mark.django_db(transaction=True)
def test_the_admin_shows_the_breakers_of_each_kind(locks: ValkeyServer) -> None:
    browser = Browser()
    browser.force_login(User.objects.create(username="c", is_staff=True, is_superuser=True))
    page = browser.get("/admin/operations/kindcontrol/").content.decode()
    assert "supplier: closed" in page
    locks.kill()
    wait_until(lambda: not SUPPLIER.breaker_state().shared)
    page = browser.get("/admin/operations/kindcontrol/").content.decode()
    assert "supplier: unknown" in page


@pytest.mark.release
def test_the_command_counts_calls_of_all_workers(stack: Stack) -> None:
    with FakeSupplier() as outside:
        outside.mode = "hang"
        stack.env |= {"SUPPLIER_URL": outside.url, "SUPPLIER_TIMEOUT": "45"}
        stack.start(apis=0, workers=0, sandbox=False)
        stack.add_worker(concurrency=4)
        stack.manage(
            "sekali", "services", "list", "--json"
        )  # the next one starts before the calls end
        many(10)
        wait_until(lambda: len(outside.calls) >= 3)
        told = json.loads(stack.manage("sekali", "services", "list", "--json"))
        (state,) = [one for one in told["dependencies"] if one["name"] == "supplier"]
        assert (state["calls_under_way"], state["share_in_use"]) == (3, 1)
        assert [(one["calls"], one["places"]) for one in state["workers"]] == [(3, 3)]
