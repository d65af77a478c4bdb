"""Any two holders of one lease exclude each other, until the first one's write has committed.

Each holder adds one to a counter by reading and writing it, on its own thread and connection. The
first holder pauses at a chosen moment, until the second has either been kept out or has read.
"""

import itertools
import random
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from functools import partial, wraps
from types import SimpleNamespace

import pytest
from django.core.management import BaseCommand, call_command
from django.db import connection, transaction
from django.http import HttpResponseRedirect
from django.urls import clear_url_caches, path

from locks import Lease, leased
from locks.leases.lease_state import LeaseState
from operations import current_claim
from operations.api import idempotent
from operations.celery.calls import arguments
from operations.models import StoredResponse
from tests.contract import feature
from tests.contract.job_declarations import STEPS
from tests.contract.lease_features import COVERS
from tests.lab.idempotent_site import IdempotentSite, closing
from tests.lab.jobs import Operations
from tests.lab.scripted.models import Counter
from tests.lab.waiting import PATIENCE, wait_until
from tests.locks.leases.holding import without_until_commit
from tests.operations.http.idempotency.browser import MIDDLEWARE, NAVIGATION, Browser, page

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("lease_backend"),
    pytest.mark.parametrize("jobs", ["task"], indirect=True),
]
NAME = "counter:{pk}"


class Holder:
    """The code that every kind of holder runs. ``reach`` is called with each moment's name."""

    def __init__(self, name, world, reach):
        self.name, self.world, self.reach = name, world, reach

    def add(self, pk):
        value = Counter.objects.get(name=str(pk)).value
        self.reach("read")
        Counter.objects.filter(name=str(pk)).update(value=value + 1)

    def helper(self, pk):
        with Lease(NAME.format(pk=pk), ttl=600, wait=PATIENCE):
            self.add(pk)
        self.reach("left")

    def job(self, jobs, function, **options):
        """Declare a task or an operation, and return a function that runs one call to its end."""

        @wraps(function)
        def run(pk):
            function(pk)
            self.reach("left")

        def is_over(row):
            if (state := jobs.attempt(row).state) == "pending":
                self.world.has_met.set()
            return state != "pending"

        def call(pk):
            row = jobs.call(job, pk)
            assert wait_until(partial(is_over, row))
            assert [attempt.outcome for attempt in row.history.all()] == ["done"]

        run.__name__ = self.name
        job = jobs.declare(**options)(run)
        return call


def view(holder, *, atomic, headers=None):
    def act(_, pk):
        holder.helper(pk)
        return HttpResponseRedirect("/page")

    def call(pk):
        assert browser.submit(headers, f"/{holder.name}/{pk}").status_code == 302
        assert not headers or StoredResponse.objects.exists()

    served = idempotent(atomic=True)(act) if headers else act
    served = served if atomic else transaction.non_atomic_requests(served)
    holder.world.site.urlpatterns.append(path(f"{holder.name}/<pk>", served))
    clear_url_caches()
    browser = Browser(holder.world.site)
    browser.load()
    return call


def keyed_view(holder, *, atomic):
    return view(holder, atomic=atomic, headers={"Idempotency-Key": str(uuid.uuid4())})


def task(holder, *, atomic):
    return holder.job(holder.world.tasks, leased(NAME, ttl=600)(holder.add), atomic=atomic)


def helper(holder, *, atomic):
    return holder.job(holder.world.tasks, holder.helper, atomic=atomic)


def step(holder):
    def work(pk):
        current_claim().step("add", partial(holder.helper, pk))

    return holder.job(holder.world.tasks, work, **STEPS)


def operation(holder):
    return holder.job(Operations(), leased(NAME, ttl=600)(holder.add))


def resource(holder):
    return holder.job(holder.world.tasks, holder.add, resource=NAME, atomic=True)


def command(holder):
    class Command(BaseCommand):
        stealth_options = ("pk",)

        @transaction.atomic
        def handle(self, pk, **_):
            holder.helper(pk)

    return lambda pk: call_command(Command(), pk=pk)


def savepoints(holder, *, plan):
    """A transaction in which one savepoint adds one, and others take the lease and roll back."""

    @transaction.atomic
    def call(pk):
        for action in plan.split("-"):
            with transaction.atomic(), Lease(NAME.format(pk=pk), ttl=600, wait=PATIENCE):
                if action == "add":
                    holder.add(pk)
                else:
                    Counter.objects.update(value=100)
                    transaction.set_rollback(True)
        holder.reach("left")

    return call


SAVEPOINTS = {plan: partial(savepoints, plan=plan) for plan in ("undo-add", "add-undo")}
HOLDERS = {each.__name__: each for each in (step, operation, resource, command)} | {
    "atomic " * atomic + name: partial(make, atomic=atomic)
    for name, make in {
        "view": view,
        "keyed view": keyed_view,
        "form": partial(view, headers=NAVIGATION),
        "task": task,
        "helper": helper,
    }.items()
    for atomic in (False, True)
}
HOLDERS |= SAVEPOINTS
UUID = uuid.UUID(int=7)
IDS = {
    "integers": (7, 7),
    "integer and text": (7, "7"),
    "UUIDs": (UUID, UUID),
    "UUID and text": (UUID, str(UUID)),
    "text and UUID": (str(UUID), UUID),
}


def cases():
    """Yield every pair at both moments. CI's sample has each holder in each role at each moment."""
    chance = random.Random(14)
    for moment in "read", "left":
        sample = set(zip(HOLDERS, chance.sample(list(HOLDERS), len(HOLDERS)), strict=True))
        for pair in itertools.product(HOLDERS, repeat=2):
            marks = () if pair in sample else pytest.mark.release
            yield pytest.param(*pair, chance.choice(list(IDS)), moment, marks=marks)


@pytest.fixture
def world(jobs, settings, monkeypatch):
    world = SimpleNamespace(tasks=jobs, site=IdempotentSite(), has_met=threading.Event())
    world.site.urlpatterns = [path("page", page)]
    settings.ROOT_URLCONF, settings.ALLOWED_HOSTS = world.site, ["*"]
    settings.MIDDLEWARE = ["operations.http.busy.BusyMiddleware", *MIDDLEWARE]
    settings.SEKALI_PARK_DELAY = 0.02
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
    refuse = LeaseState.refuse
    monkeypatch.setattr(LeaseState, "refuse", lambda state: refuse(state) or world.has_met.set())
    return world


def count(world, first, second, ids, moment):
    """Run both holders, and return the counter's value."""
    counter, has_paused = Counter.objects.create(name=str(IDS[ids][0])), threading.Event()

    def pause(reached):
        if reached == moment:
            has_paused.set()
            assert world.has_met.wait(PATIENCE)

    one = HOLDERS[first](Holder("first", world, pause))
    other = HOLDERS[second](Holder("second", world, lambda _: world.has_met.set()))
    with ThreadPoolExecutor(2) as pool:
        running = pool.submit(closing, partial(one, IDS[ids][0]))
        assert wait_until(lambda: has_paused.is_set() or running.done())
        pool.submit(closing, partial(other, IDS[ids][1])).result()
        running.result()
    assert has_paused.is_set()
    counter.refresh_from_db()
    return counter.value


@feature(COVERS)
@pytest.mark.parametrize(("first", "second", "ids", "moment"), list(cases()))
def test_no_pair_loses_an_update(jobs, world, first, second, ids, moment):
    assert count(world, first, second, ids, moment) == 2


@feature(COVERS)
@pytest.mark.parametrize(
    "case",
    [
        ("atomic view", "task", "integers", "left"),
        ("atomic helper", "form", "UUIDs", "left"),
        ("step", "operation", "integers", "left"),
        ("command", "keyed view", "integers", "left"),
        ("undo-add", "view", "integers", "left"),
        ("resource", "view", "UUIDs", "read"),
        ("resource", "resource", "UUID and text", "read"),
    ],
    ids="-".join,
)
def test_control_an_early_release_or_a_second_name_loses_an_update(jobs, world, monkeypatch, case):
    without_until_commit(monkeypatch)
    monkeypatch.setattr(arguments, "with_own_types", lambda data, **_: data)
    assert count(world, *case) == 1
