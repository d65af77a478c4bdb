import inspect
from contextvars import Context
from typing import Any
from unittest.mock import Mock

import pytest
from celery import Task
from celery.backends.base import Backend
from django.core.exceptions import ImproperlyConfigured
from django.db.models import F

from inventory.caches import INVENTORY
from locks import Lease, leased
from locks.models import InvalidationRecord
from operations import Cancelled, NotReady, Refused
from operations.running.attempts import complete_rescue, unseen_commits
from operations.store.claiming import claims
from operations.store.ending import rescue, settlement
from tests.contract import feature
from tests.lab.scripted.caches import COUNTER
from tests.lab.scripted.models import Counter

pytestmark = pytest.mark.slow

INVALIDATES = "`invalidates`"
OPTIONS = {"atomic": False, "invalidates": [COUNTER.on(name="{name}")]}


@pytest.fixture(autouse=True)
def _cached_counter(jobs):
    Counter.objects.create(name="a", value=1)
    assert COUNTER.get(name="a") == 1


@pytest.mark.quick
@feature(INVALIDATES)
def test_every_ending_invalidates_what_the_attempt_has_committed(jobs):
    errors = [None, LookupError(), ConnectionError(), Refused("no"), NotReady(600), Cancelled()]

    @jobs.declare(**OPTIONS, for_task={"autoretry_for": (ConnectionError,)})
    def write(name: str, index: int):
        Counter.objects.update(value=10 + index)
        if errors[index]:
            raise errors[index]

    for index, error in enumerate(errors):
        jobs.attempt(jobs.call(write, "a", index))
        assert COUNTER.get(name="a") == 10 + index, error
        assert InvalidationRecord.objects.count() == index + 1


@feature(INVALIDATES)
@pytest.mark.parametrize(
    ("template", "value", "atomic", "raises"),
    [
        ("{number}", None, False, False),
        ("{number}", None, True, False),
        ("{number}", None, False, True),
        ("{number}", "sesame", False, False),
        ("{number}", {"id": 1}, True, False),
        ("{number:d}", None, False, False),
    ],
)
def test_a_value_that_makes_no_key_skips_only_its_entry(
    jobs, caplog, template, value, atomic, raises
):
    targets = [INVENTORY.on(owner=template), COUNTER.on(name="{name}")]

    @jobs.declare(atomic=atomic, invalidates=targets)
    def write(name: str, number: Any):
        Counter.objects.update(value=F("value") + 1)
        if raises:
            raise Refused("no")

    assert jobs.attempt(jobs.call(write, "a", value)).state == ("failed" if raises else "done")
    assert COUNTER.get(name="a") == 2
    (record,) = [each for each in caplog.records if each.msg == "invalidation_skipped"]
    assert (record.levelname, record.entry) == ("WARNING", INVENTORY.name)
    assert "owner: int" in record.reason
    assert f"number is {'None' if value is None else f'a {type(value).__name__}'}" in record.reason
    assert "sesame" not in record.reason


@feature(INVALIDATES)
@pytest.mark.parametrize("template", ["{data[id]}", "{data.id}"])
def test_a_template_cannot_name_a_member_that_a_call_may_lack(jobs, template):
    def write(data: dict): ...

    with pytest.raises(ImproperlyConfigured, match="names 'data"):
        jobs.declare(invalidates=[COUNTER.on(name=template)])(write)


@feature(INVALIDATES)
def test_the_rescue_invalidates_for_a_killed_attempt(jobs):
    @jobs.declare(**OPTIONS)
    def write(name: str):
        pass

    row = jobs.call(write, "a")
    assert claims.claim(row.id, row.kind, claimed_by="killed#1", fifo=False)
    Counter.objects.update(value=2)
    assert COUNTER.get(name="a") == 1
    complete_rescue(*rescue.rescue_claims_of("killed"), lambda _: None)
    assert COUNTER.get(name="a") == 2


@feature(INVALIDATES)
def test_an_attempt_invalidates_what_it_wrote_after_losing_its_claim(jobs):
    @jobs.declare(**OPTIONS)
    def write(name: str):
        rescue.rescue_claims_of("contract")
        Counter.objects.update(value=2)

    assert jobs.attempt(jobs.call(write, "a")).state == "pending"
    assert COUNTER.get(name="a") == 2


@feature(INVALIDATES)
def test_a_call_that_could_not_start_invalidates_nothing(jobs):
    @jobs.declare(**OPTIONS, resource="counter:{name}")
    def write(name: str):
        pass

    with Lease("counter:a", ttl=600):
        assert jobs.attempt(jobs.call(write, "a")).deferrals == 1
    assert not InvalidationRecord.objects.exists()


@feature(INVALIDATES)
@pytest.mark.parametrize("raises", [False, True])
@pytest.mark.parametrize("is_leased", [False, True])
def test_nobody_hears_of_the_ending_before_the_invalidation(jobs, monkeypatch, is_leased, raises):
    seen, early = [], Mock(wraps=unseen_commits.drop_early)
    monkeypatch.setattr(unseen_commits, "drop_early", early)

    def read_before(owner, name):
        original = getattr(owner, name)

        def call(*args, **kwargs):
            # In an empty context, since the running call itself reads past the value.
            seen.append(Context().run(COUNTER.get, name="a"))
            return original(*args, **kwargs)

        monkeypatch.setattr(owner, name, call)

    read_before(Lease, "release")
    read_before(settlement, "settle")
    read_before(Backend, "mark_as_done")
    read_before(Backend, "mark_as_failure")

    def write(name: str):
        Counter.objects.update(value=F("value") + 1)
        if raises:
            raise LookupError

    job = jobs.declare(**OPTIONS)(leased("a", ttl=600)(write) if is_leased else write)
    jobs.attempt(jobs.call(job, "a"))
    assert seen == [2] * (1 + is_leased + jobs.is_task)
    assert early.call_count <= 1

    if not raises:  # the negative control
        seen.clear()
        early.side_effect = lambda _: None
        assert COUNTER.get(name="a") == 2
        jobs.attempt(jobs.call(job, "a"))
        assert set(seen) == {2}


@feature(INVALIDATES)
@pytest.mark.parametrize("jobs", ["task"], indirect=True)
@pytest.mark.parametrize("bind", [False, True])
def test_a_base_class_can_still_inspect_the_function(jobs, bind):
    seen = []

    class Audited(Task):
        def __call__(self, *args):
            seen.append((inspect.getcallargs(self.run, *args)["name"], inspect.ismethod(self.run)))
            return self.run(*args)

    def bound(self, name): ...
    def unbound(name): ...

    declare = jobs.declare(**OPTIONS, for_task={"base": Audited, "bind": bind})
    assert jobs.attempt(jobs.call(declare(bound if bind else unbound), "a")).state == "done"
    assert seen == [("a", bind)]
