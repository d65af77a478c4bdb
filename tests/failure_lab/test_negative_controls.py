"""Without one of its guards the platform does damage, and the failure lab finds it.

Guards share a run if none of them can cause or hide the damage of another.
"""

import threading
from collections.abc import Callable
from typing import NamedTuple

import pytest
from django.db import transaction
from django.db.models import Count

from inventory.caches import PRODUCT
from inventory.models import Product
from locks.cache import consistency_audit
from locks.leases.backends.valkey import backend
from operations.models import Operation
from tests.failure_lab import checker
from tests.failure_lab.clients import Habits
from tests.failure_lab.run import Plan, run
from tests.lab.accepting import accept
from tests.lab.outcome import overlapping_attempts
from tests.lab.processes import Stack
from tests.lab.scripted.models import Effect
from tests.lab.waiting import wait_until
from tests.lab.without_guard.apps import release
from tests.lab.without_guard.removal import remove_guards
from tests.operations.store.steps import claim, expire
from tests.purchases.market import SKU

pytestmark = pytest.mark.slow

#: With these time limits a paused worker goes on where it was.
PATIENT = {
    "SEKALI_SOFT_TIME_LIMIT": "50",
    "SEKALI_TIME_LIMIT": "60",
    "SEKALI_VISIBILITY_TIMEOUT": "100",
}


def _repeats(rows, *columns):
    return rows.values(*columns).annotate(times=Count("*")).filter(times__gt=1).exists()


def _effect_repeats(kind):
    ids = Operation.objects.filter(kind=kind).values("id")
    effects = Effect.objects.filter(operation_id__in=ids).exclude(label="reserved")
    return lambda *_: _repeats(effects, "operation_id", "label")


def _charge_repeats(_load, sandbox):
    operations = [charge["key"].partition(":")[0] for charge in sandbox.charges()]
    return len(set(operations)) < len(operations)


def _product_is_stale(*_):
    key = PRODUCT.key(sku=SKU)
    cached = consistency_audit._served(PRODUCT, key)
    return cached and Product.objects.get().name.encode() not in cached


def _key_repeats(load, _sandbox):
    return any(len(request.ids) > 1 for client in load.clients for request in client.requests)


class Control(NamedTuple):
    """
    :param shows: damage takes luck, and on a slow machine time. The faults go on until this is true
    :param about: a violation of the invariant begins with this
    """

    request: str
    fault: str
    invariant: str
    shows: Callable[..., object]
    about: str = ""


def _effect_control(name):
    kind = f"scripted.{name}"
    fault, invariant = "worker_paused_past_its_claims", "every_effect_happens_once"
    return Control(f"scripted/{name}", fault, invariant, _effect_repeats(kind), kind)


_CONTROLS = {
    "key": Control("scripted", "", "every_request_is_one_operation", _key_repeats),
    "resource": Control(
        "scripted/fifo", "", "one_runs_at_a_time", lambda *_: overlapping_attempts()
    ),
    "release": Control(
        "scripted",
        "",
        "a_lease_is_not_taken_away",
        lambda load, _: any(one.taken_away for one in load.holders),
    ),
    "step": Control(
        "scripted/workflow",
        "workers_killed_around_a_step",
        "every_step_happens_once",
        _effect_repeats("scripted.workflow"),
    ),
    "fill": Control("scripted", "product_renamed", "cached_values_are_right", _product_is_stale),
    "settle": _effect_control("split"),
    "fence": _effect_control("trusting"),
    "gateway key": Control(
        "purchases", "gateway_fails_then_succeeds", "customers_are_charged_once", _charge_repeats
    ),
}


@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.req("I2")
@pytest.mark.short_timeouts
@pytest.mark.parametrize(
    "guards",
    [
        "key,resource,release,fill",
        "settle,fence",
        "step,gateway key",
    ],
)
def test_the_lab_names_the_broken_invariant(
    stack: Stack, guards: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    controls = {guard: _CONTROLS[guard] for guard in guards.split(",")}
    faults = tuple(control.fault for control in controls.values())
    remove_guards(stack, *controls)
    if "release" in controls:  # the other code with leases runs in this process
        monkeypatch.setattr(backend, "_RELEASE", backend._RELEASE)
        release()
    if "worker_paused_past_its_claims" in faults:
        stack.env.update(PATIENT)
    stack.env["CACHE_AUDIT_INTERVAL"] = "3600"  # It would repair the damage.
    mix = {control.request: 1 for control in controls.values()}
    # Only the cache needs readers. Without them, the same number of requests takes fewer actions.
    submits, pause = (2, 0.4) if "fill" in controls else (20, 1.1)
    has_shown = threading.Event()

    def shows_damage(*seen):
        if all(control.shows(*seen) for control in controls.values()):
            has_shown.set()
            return True
        return False

    plan = Plan(
        seed=1,
        seconds=1,
        until=shows_damage,
        limit=300,
        clients=8,
        children=4,  # so that another worker soon takes over what a paused one has
        habits=Habits(mix=mix, submits=submits, pause=pause, poison=0, cancel=0),
        only=faults,
        sampled_every=3600,
        exporter=False,
        bad_network=False,
        drain_limit=3,
        invariants=tuple(control.invariant for control in controls.values()),
    )
    result = run(stack, stack.lab.broker, plan)
    # Work that the short drain has left unfinished could otherwise pass for the damage.
    assert has_shown.is_set(), result
    for guard, control in controls.items():
        lines = result.violations.get(control.invariant, [])
        assert any(line.startswith(control.about) for line in lines), (guard, result)


def test_an_operation_whose_only_wake_up_is_lost_is_found(stack: Stack) -> None:
    """Under load this guard never shows, because the next message of the kind repairs the loss."""
    remove_guards(stack, "resend")
    stack.start(apis=0, sandbox=False)
    lost = accept("scripted.split", publish=False)
    for _ in range(3):  # each shows that the dispatcher has made a round
        with transaction.atomic():  # or the worker that pulls the last one might take it
            id = accept("scripted.local", publish=False)
            claim(id)
        expire(id)
        wait_until(Operation.objects.filter(pk=id, losses=1).exists)
    evidence = checker.Evidence([], [], 0, [], [], [], {}, 0)
    assert f"scripted.split {lost} is pending: null" in checker.every_operation_ends(evidence)
