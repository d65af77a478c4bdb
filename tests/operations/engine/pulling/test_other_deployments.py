"""A worker runs only its own deployment's operations. An unnamed ``sekali_worker`` runs all."""

from datetime import timedelta

import pytest
from django.core.management import call_command
from django.db.models.functions import Now

from operations import Claim, Refused, operation, testing
from operations.calling.broker import waking
from operations.definitions import registry
from operations.engine.broker import get_broker, introductions
from operations.engine.store.batch_candidates import BatchCandidates
from operations.engine.store.candidates import Candidates
from operations.models import Node, Operation
from operations.running.dispatch.presence import Presence
from operations.store.accepting import deployments
from operations.store.claiming import batches
from operations.store.claiming.claims import ClaimRequest
from operations.store.controls import workers
from operations.store.waiting import outbox
from operations.store.waiting.messages import Envelope
from tests.lab.accepting import accept
from tests.lab.waiting import wait_until
from tests.operations.engine.pulling.threaded.helpers import start


@pytest.fixture
def job(db, own_kinds, settings):
    settings.SEKALI_DEPLOYMENT = "production"

    @operation("shop.job")
    def job(number: int = 0): ...

    return job


@pytest.fixture
def celery_worker_of(settings, monkeypatch):
    def become(name):
        settings.SEKALI_DEPLOYMENT = name
        monkeypatch.setattr(deployments, "is_bound", True)
        deployments.refresh()

    return become


def recorded():
    return dict(Operation.objects.values_list("kind", "deployment").distinct())


def test_each_way_of_storing_records_the_deployment(job):
    job.enqueue()
    job.using(key="k").enqueue()
    job.using(run_after=timedelta(hours=1)).enqueue()
    job.enqueue_many([{"number": 1}])
    assert list(Operation.objects.values_list("deployment", flat=True)) == ["production"] * 4


def test_children_compensations_and_on_failure_inherit_the_deployment(job, settings):
    @operation("shop.parent", atomic=False, compensate=lambda _claim, _payload: None)
    def parent(claim: Claim):
        claim.map("parts", job, [{"number": 1}])
        claim.wait_for("approval", timeout=timedelta(days=1))

    @operation("shop.refused", on_failure=lambda *_, **__: None)
    def refused():
        raise Refused("no")

    waiting = parent.enqueue()
    refused.enqueue()
    settings.SEKALI_DEPLOYMENT = "staging"
    testing.drain()
    Operation.objects.filter(pk=waiting.id).update(effects_began=True)
    waiting.cancel()
    testing.drain()
    assert list(recorded().values()) == ["production"] * 5


@pytest.mark.parametrize(("name", "runs"), [("production", True), ("staging", False)])
def test_a_celery_worker_claims_only_its_own_calls(job, celery_worker_of, name, runs):
    first, older = job.enqueue().id, job.enqueue().id
    Operation.objects.filter(pk=older).update(deployment=None)
    celery_worker_of(name)
    request = ClaimRequest("shop.job", "worker", fifo=False)
    assert bool(request.first_of([first])[1]) == runs
    assert Candidates(registry.get("shop.job")).claim(request).id == older


def test_a_batch_has_no_items_of_another_deployment(job, settings, celery_worker_of):
    @operation("shop.batch", batch=10)
    def batch(items: list[int]): ...

    theirs = batch.enqueue_many([1, 2])[0].id
    settings.SEKALI_DEPLOYMENT = "staging"
    (ours,) = batch.enqueue_many([3])
    celery_worker_of("staging")
    kind, request = registry.get("shop.batch"), ClaimRequest("shop.batch", "worker", fifo=False)
    assert [item.id for item in BatchCandidates(kind).claim(request).items] == [ours.id]
    assert batches.claim(request, kind, theirs, waits=False) is None


def test_calls_are_stranded_until_an_unnamed_sekali_worker_runs_or_they_are_adopted(job, settings):
    job.enqueue()
    job.using(run_after=timedelta(hours=1)).enqueue()
    Operation.objects.update(due_at=Now(), not_before=Now())
    settings.SEKALI_DEPLOYMENT = "renamed"
    assert deployments.foreign() == [("production", 2)]
    assert not outbox.end_delays(10)
    assert not outbox.enqueue_trial("shop.job", newest_first=False)

    Presence(Node.Role.SEKALI_WORKER, "named@host").renew()
    assert deployments.foreign() == [("production", 2)]
    assert not outbox.end_delays(10)

    settings.SEKALI_DEPLOYMENT = ""
    Presence(Node.Role.SEKALI_WORKER, "unnamed@host").renew()
    settings.SEKALI_DEPLOYMENT = "renamed"
    assert deployments.foreign() == []
    assert outbox.end_delays(10)
    assert outbox.enqueue_trial("shop.job", newest_first=False)

    call_command("sekali", "calls", "adopt", "--reason", "Renamed")
    assert recorded() == {"shop.job": "renamed"}


@pytest.mark.parametrize(("name", "is_foreign"), [("shop on staging", True), ("", False)])
def test_only_a_named_sekali_worker_is_listed_as_foreign(job, settings, name, is_foreign):
    settings.SEKALI_DEPLOYMENT = name
    Presence(Node.Role.SEKALI_WORKER, "sekali@host").renew()
    settings.SEKALI_DEPLOYMENT = "production"
    assert [each.is_foreign for each in workers.running()] == [is_foreign]


@pytest.mark.parametrize("role", [Node.Role.CELERY_WORKER, Node.Role.SEKALI_WORKER])
@pytest.mark.parametrize(("workers_name", "count"), [("derived", 0), ("other spelling", 1)])
def test_a_caller_of_delayed_calls_introduces_itself_once(
    job, settings, monkeypatch, django_capture_on_commit_callbacks, role, workers_name, count
):
    settings.SEKALI_DEPLOYMENT = workers_name
    Presence(role, "worker@host").renew()
    settings.SEKALI_DEPLOYMENT = ""
    monkeypatch.setattr(deployments, "name", lambda: "derived")
    monkeypatch.setattr(deployments, "applications", {})
    monkeypatch.setattr(introductions, "_probes", deployments.Probes())
    with waking.collecting() as sent, django_capture_on_commit_callbacks(execute=True):
        job.using(run_after=timedelta(hours=1)).enqueue()
        job.enqueue_many([{"number": 1}])
    assert len(sent) == count


@pytest.mark.slow
@pytest.mark.in_ci("sekali_worker")
@pytest.mark.parametrize("command", ["sekali_worker", "celery"])
def test_real_workers_on_a_copy(stack, settings, command):
    def stored_by(name):
        row = Operation.objects.filter(pk=accept(publish=False))
        row.update(deployment=name)
        return row

    def is_done(row):
        return row.filter(state="done").exists()

    theirs, ours, older, alias = map(stored_by, ("production", "copy", None, "copy too"))
    if command == "sekali_worker":
        start(stack, SEKALI_DEPLOYMENT="copy")
    else:
        stack.add_celery_worker("--concurrency", "1", env={"SEKALI_DEPLOYMENT": "copy"})
    wait_until(lambda: is_done(ours) and is_done(older))
    assert alias.get().epoch is None

    # A caller on the same broker is part of the deployment, whatever name it has derived.
    settings.SEKALI_DEPLOYMENT = "copy too"
    get_broker().publish([Envelope(alias.get().pk, "scripted.local")])
    wait_until(lambda: is_done(alias))
    assert theirs.get().epoch is None

    start(stack, SEKALI_DEPLOYMENT="")
    wait_until(lambda: is_done(theirs))
