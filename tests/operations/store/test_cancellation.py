"""Cancelling an operation."""

from functools import partial

import pytest

from operations.store.claiming import claims
from operations.store.ending import cancellation, settlement
from operations.store.ending.ending_types import Retry
from tests.lab.accepting import accept, owner
from tests.operations.store.steps import FAILURE, RETENTION, claim, in_thread, state_of

pytestmark = pytest.mark.usefixtures("database")


def test_cancel_takes_only_what_was_never_claimed() -> None:
    id = accept(publish=False)
    assert cancellation.cancel(id, owner=owner("other"), versions=None) is None
    assert cancellation.cancel(id, owner=owner(), versions=[7]) is None
    assert cancellation.cancel(id, owner=owner(), versions=[1]) is not None
    assert state_of(id) == "cancelled"
    tried = accept(publish=False)
    settlement.settle(claim(tried).row, Retry(FAILURE, 0), retention=RETENTION)
    assert cancellation.cancel(tried, owner=owner(), versions=None) is None


def test_cancel_and_claim_of_one_operation_have_one_winner() -> None:
    """The second one changes nothing."""
    user = owner()
    for _ in range(20):
        id = accept(publish=False)
        taking = partial(claims.claim, id, "scripted.local", claimed_by="n/1.1#x", fifo=False)
        thread, answers = in_thread(taking)
        cancelled = cancellation.cancel(id, owner=user, versions=None)
        thread.join()
        assert (cancelled is None) == (answers[0] is not None)
