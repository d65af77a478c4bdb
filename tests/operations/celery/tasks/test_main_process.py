"""The threads of a real worker's main process. ``tests/model`` has the rules that they follow."""

import pytest
from django.db import transaction

from operations.models import Heartbeat, Operation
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
