"""The threads of a real worker's main process. ``tests/model`` has the rules that they follow."""

from types import SimpleNamespace
from unittest import mock

import pytest
from celery.worker import control, state
from django.db import transaction
from kombu.utils.limits import TokenBucket

from operations.celery.main.upkeep import Upkeep
from operations.models import Heartbeat, Operation
from operations.store.waiting import delivery
from tests.lab.durable import declare
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow


def test_it_renews_claims_and_stores_the_endings_that_a_child_could_not(site):
    site.env["SEKALI_CLAIM_TTL"] = "3600"  # so the child's own heartbeat is never due
    worker = site.worker("-c 1")
    with site.app() as app:
        result = app.tasks["wait"].delay()
        wait_until(Heartbeat.objects.exists)
        with transaction.atomic():
            Operation.objects.select_for_update().get()
            site.notes.add(result.id, "go")
            wait_until(lambda: "attempt_not_settled" in worker.output())
        wait_until(Operation.objects.filter(state="done", attempts=1).exists)


@pytest.mark.parametrize("is_draining", [True, False])
def test_it_holds_the_messages_in_a_rate_limits_old_bucket_while_that_drains(is_draining):
    buckets = {"geocode": TokenBucket(1), "mail": None}
    buckets["geocode"].add((SimpleNamespace(ticket=mock.Mock(id="waiting")), 1))
    timer = [buckets["geocode"]]
    upkeep = Upkeep(SimpleNamespace(consumer=SimpleNamespace(task_buckets=buckets)))
    upkeep._hold_messages()
    buckets["geocode"] = TokenBucket(1)  # as after a change of any task's limit
    if not is_draining:
        timer.clear()
    with mock.patch.object(delivery, "hold") as hold:
        upkeep._hold_messages()
    assert hold.call_args_list == [mock.call(["waiting"])] * is_draining


def test_a_revocation_reads_no_row_in_the_event_loop(durable_app, db, django_assert_num_queries):
    """A locked table would freeze the worker."""
    id = declare(durable_app, lambda: None).delay().id
    with mock.patch.object(state, "revoked", set()), django_assert_num_queries(0):
        control.revoke(SimpleNamespace(app=durable_app), id)
        assert state.revoked == {id}
