"""Batches with real commits."""

from contextlib import suppress

import pytest
from django.contrib.auth.models import Permission
from django.db import IntegrityError

from operations import operation
from operations.engine.attempts.executor import Executor
from operations.engine.attempts.session import Session
from operations.engine.store.batch_candidates import BatchCandidates
from operations.models import Operation
from tests.lab.scripted.caches import COUNTER
from tests.lab.scripted.models import Counter

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "broker")]


def work_off(job):
    while claim := (executor := Executor("w", Session())).claim(
        BatchCandidates(job.kind), job.kind, None
    ):
        executor.attempt(claim)
    return list(Operation.objects.order_by("seq").values_list("state", flat=True))


@pytest.mark.parametrize("poison", ["fails at the commit", "swallows its error"])
def test_a_broken_transaction_is_split_too(poison):
    @operation(batch=3, max_retries=0)
    def store(names: list[str]) -> None:
        Counter.objects.bulk_create(Counter(name=name) for name in names)
        if "fails at the commit" in names:
            Permission.objects.create(content_type_id=-1)
        if "swallows its error" in names:
            with suppress(IntegrityError):
                Counter.objects.create(name=names[0])

    store.enqueue_many(["a", poison, "b"])
    assert work_off(store) == ["done", "dead", "done"]
    assert {each.name for each in Counter.objects.all()} == {"a", "b"}


def test_the_cache_entry_of_each_item_is_invalidated(cache_server):
    @operation(batch=3, invalidates=COUNTER.on(name="{names}"))
    def reset(names: list[str]) -> None:
        Counter.objects.update(value=0)

    Counter.objects.bulk_create(Counter(name=name, value=1) for name in "abc")
    assert [COUNTER.get(name=name) for name in "abc"] == [1, 1, 1]
    reset.enqueue_many("aba")
    work_off(reset)
    assert [COUNTER.get(name=name) for name in "abc"] == [0, 0, 1]
