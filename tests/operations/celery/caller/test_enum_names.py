"""A member of an enumeration stands for its value, although it has a ``name`` as a queue does."""

from enum import Enum, StrEnum

import pytest
from kombu import Exchange, Queue

from operations import (
    Dependency,
    DependencyError,
    Handle,
    Refused,
    current_claim,
    operation,
)
from operations.dependencies import dependency
from operations.models import DeadLetter, Step
from operations.operators.dead_letters import review
from operations.store.controls.audit import Author
from operations.testing import drain
from tests.lab.jobs import fresh, jobs

__all__ = ["jobs"]

MEMBER = StrEnum("Names", {"SLOW": "exports"}).SLOW
#: ``str()`` and f-strings give "Names.SLOW" for this one.
MIXED_IN = Enum("Names", {"SLOW": "exports"}, type=str).SLOW

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings(r"ignore:\s*The .queue. task attribute")]
members = pytest.mark.parametrize("name", [MEMBER, MIXED_IN], ids=["StrEnum", "str and Enum"])
queues = pytest.mark.parametrize(
    "queue", [MEMBER, MIXED_IN, Queue(MEMBER)], ids=["StrEnum", "str and Enum", "Queue"]
)


def export():
    raise KeyError


@pytest.mark.quick
@queues
def test_the_queue_of_a_job(jobs, queue):
    job = jobs.declare(for_operation={"queue": queue}, for_task={"queue": queue})(export)
    assert repr(jobs.kind_of(job).queue) == "'exports'"


@queues
@pytest.mark.parametrize("jobs", ["task"], indirect=True)
@pytest.mark.parametrize("place", ["task", "call", "route", "default"])
def test_a_call_and_its_replay_go_to_the_queue(jobs, queue, place):
    given = {each: {} for each in ("task", "call", "route")} | {place: {"queue": queue}}
    jobs.app.conf.task_routes = {"contract.export": given["route"]}
    if place == "default":
        jobs.app.conf.task_default_queue = queue.name if isinstance(queue, Queue) else queue
    row = jobs.call(jobs.declare(for_task=given["task"])(export), using=given["call"])
    drain(raise_errors=False)
    assert review.replay(DeadLetter.objects.get(), by=Author("test"))
    for each in (row, fresh(row)):
        routing_key = each.payload["celery"]["delivery_info"]["routing_key"]
        assert (each.queue, routing_key) == ("exports", "exports")


@members
@pytest.mark.parametrize("jobs", ["task"], indirect=True)
def test_an_exchange_and_a_routing_key(jobs, name):
    jobs.app.conf.task_queues = [Queue("bulk", Exchange("exports"), "exports")]
    jobs.app.conf.task_default_queue = "bulk"
    row = jobs.call(jobs.declare()(export), using={"exchange": name, "routing_key": name})
    assert (row.queue, row.payload["celery"]["delivery_info"]["exchange"]) == ("bulk", "exports")


@members
def test_the_name_of_a_job(jobs, name):
    def count(): ...

    declare = jobs.app.task(name=name, shared=False) if jobs.is_task else operation(name)
    row = jobs.call(declare(count))
    assert row.kind.removeprefix("celery:") == "exports"
    assert jobs.attempt(row).state == "done"


@members
def test_key_scope_and_resource(jobs, name):
    row = jobs.call(jobs.declare(resource=name)(export), using={"key": name, "scope": name})
    assert (
        row.scope,
        row.resource,
        list(row.keys.values_list("key", flat=True))
        if hasattr(row, "keys")
        else __import__("operations.models").models.IdempotencyRecord.objects.get().key,
    ) == ("exports",) * 3


@members
def test_a_step_and_a_refusal(jobs, name):
    @jobs.declare(atomic=False, for_task={"sekali": {"steps": True}})
    def count():
        current_claim().step(name, int)
        raise Refused(name)

    row = jobs.call(count)
    drain(crash=True)
    assert (Step.objects.get().name, fresh(row).error["code"]) == ("exports", "exports")


@members
@pytest.mark.parametrize("jobs", ["operation"], indirect=True)
def test_a_signal(jobs, name):
    @jobs.declare(atomic=False)
    def approve(claim):
        return claim.wait_for(name)

    row = jobs.attempt(jobs.call(approve))
    Handle(row.id).signal(name, "yes")
    assert jobs.attempt(row).result == "yes"


@members
def test_a_dependency(jobs, name, monkeypatch):
    monkeypatch.setattr(dependency, "_registered", {})
    service = Dependency(name, connect_timeout=1, total_timeout=60)

    @jobs.declare(dependencies=[name])
    def fetch():
        with service.call():
            raise DependencyError(name)

    assert jobs.attempt(jobs.call(fetch)).history.get().dependency == "exports"
