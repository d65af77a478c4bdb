"""Names of earlier releases."""

import subprocess
import sys
from importlib import import_module
from pkgutil import resolve_name

import pytest
from django.db import transaction

from deploy.local import TREE
from inventory.caches import PRODUCT
from locks.cache import CacheEntry
from operations.broker.selection import broker_class
from operations.dependencies import BreakerState, registered
from operations.models import Operation
from operations.states.ending_types import Done
from sekali import deprecated
from sekali.deprecated import MODULES, NAMES
from tests.lab.accepting import accept
from tests.operations.states.steps import claim

pytestmark = pytest.mark.slow

MOVED = [
    "config.env.seconds",
    "inventory.holdings.grant",
    "locks.cache.audit.audit",
    "locks.cache.records.apply_due",
    "locks.decorator.leased",
    "locks.errors.LeaseHeld",
    "locks.fences.fenced_update",
    "locks.held.register_guard",
    "locks.held.is_old",
    "locks.lease.Lease",
    "locks.metrics.totals",
    "locks.postgres.prune",
    "operations.api.authentication.BearerAuthentication",
    "operations.api.problem.exception_handler",
    "operations.claim.Claim",
    "operations.intake.submit",
    "operations.logs.JSONFormatter",
    "operations.registry.operation",
    "operations.tokens.issue",
]


@pytest.mark.quick
@pytest.mark.parametrize("name", [*MOVED, *NAMES])
def test_an_old_name_is_the_one_that_its_warning_recommends(name):
    with pytest.deprecated_call(match=name) as warned:
        found = resolve_name(":".join(name.rsplit(".", 1)))
    new = str(warned[0].message).split()[-1].rstrip(".")
    assert found is resolve_name(":".join(new.rsplit(".", 1)))


@pytest.mark.parametrize(("old", "new"), deprecated.MOVED.items())
def test_a_moved_module_is_the_same_under_its_old_path(old, new):
    package, _, name = old.rpartition(".")
    assert getattr(__import__(package, fromlist=[name]), name) is import_module(new)
    assert import_module(old) is import_module(new)


@pytest.mark.quick
def test_the_modules_of_a_moved_package_are_not_loaded_twice():
    assert import_module("operations.doctor.work") is import_module(
        "operations.diagnostics.doctor.work"
    )
    with pytest.raises(ModuleNotFoundError):
        import_module("operations.doctor.nothing")


def test_a_renamed_module_of_a_moved_package_keeps_its_path_and_its_logger():
    from operations.selection import actions, bulk_runs, surprises

    assert surprises is import_module("operations.selection.surprises")
    assert surprises is import_module("operations.bulk_actions.unexpected_matches")
    assert bulk_runs is import_module("operations.selection.bulk_runs")
    assert actions.log.logger.name == "operations.selection.actions"


def test_a_name_that_never_existed_is_not_found():
    with pytest.raises(ImportError):
        from locks.held import nothing  # noqa: F401


@pytest.mark.quick
def test_old_methods(locks, monkeypatch):
    (supplier,) = registered(["supplier"])
    with pytest.deprecated_call():
        assert supplier.state() == supplier.status()
    with pytest.deprecated_call():
        assert 0 < PRODUCT.ttl_of(value={}) <= PRODUCT.ttl
    monkeypatch.setattr(supplier, "breaker_state", lambda: BreakerState("half-open"))
    with pytest.deprecated_call():
        look = supplier.look()
    assert (look.state, look.word) == ("half", "half-open")


@pytest.mark.quick
def test_old_ways_to_declare_a_queue():
    broker = broker_class("amqp://localhost")("amqp://localhost")
    with pytest.deprecated_call():
        assert broker.queue_arguments()["x-queue-type"] == "quorum"
    with pytest.deprecated_call():
        assert broker.task_queue("a").queue_arguments == broker.arguments("a")


def test_a_hosts_own_packages_gain_no_modules(tmp_path):
    names = [name for name in MODULES if not name.startswith(("locks.", "operations."))]
    for name in names:
        package = tmp_path / name.partition(".")[0]
        package.mkdir(exist_ok=True)
        (package / "__init__.py").touch()
        tmp_path.joinpath(*name.split(".")[:-1]).mkdir(exist_ok=True)
    script = f"""
import importlib.util, sys
sys.path.append({str(TREE)!r})
import sekali.deprecated
print([name for name in {names} if importlib.util.find_spec(name)])
"""
    assert "config.env" in names
    assert subprocess.check_output([sys.executable, "-c", script], cwd=tmp_path) == b"[]\n"


def test_a_subclass_that_overrides_ttl_of_still_chooses_the_ttl():
    with pytest.deprecated_call():

        class BySize(CacheEntry):
            def ttl_of(self, value):
                return len(value)

    assert BySize.random_ttl(PRODUCT, "abc") == 3
    with pytest.deprecated_call():
        assert 0 < CacheEntry.ttl_of(PRODUCT, value={}) <= PRODUCT.ttl


def test_settle_accepts_commit(database):
    held = claim(accept(publish=False))
    with pytest.deprecated_call(), transaction.atomic():
        held.settle(Done(None), commit=True)
    assert Operation.objects.get().state == "done"
