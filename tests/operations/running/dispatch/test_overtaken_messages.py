"""An operation whose message was sent again, while the first one is still in the queue."""

from datetime import datetime, timedelta

import pytest
from django.db.models import F

from operations.engine.broker.messages import sent_at_header, sent_at_of
from operations.models import Operation
from operations.store.claiming import claims
from operations.store.claiming.claimed_row import ClaimedRow
from operations.store.waiting import outbox
from tests.lab.accepting import accept
from tests.lab.bad_messages import KIND
from tests.lab.processes import Stack
from tests.lab.services import ValkeyServer
from tests.lab.waiting import wait_until


@pytest.mark.parametrize("tells", [True, False], ids=["with time", "without"])
def test_the_wait_counts_from_the_message_that_arrives(
    database: str, broker: ValkeyServer, tells: bool, settings
) -> None:
    """A worker that stops puts its message back at the head of the queue, and the operation is
    sent again at the tail."""
    ids = [accept(KIND) for _ in range(50)]
    settings.SEKALI_LOST_MESSAGE_AGE, hour = 1800, timedelta(hours=1)
    Operation.objects.update(sent_at=F("sent_at") - hour, due_at=F("due_at") - hour)
    first = Operation.objects.get(pk=ids[0]).sent_at
    assert first is not None
    Operation.objects.filter(pk=ids[0]).update(sent_at=None)
    (again,) = outbox.enqueue_due([KIND], 10)
    assert again.id == ids[0]
    claimed = claim(ids[0], first if tells else None)
    assert (claimed.queued_at == first) is tells


def claim(id: object, sent_at: datetime | None) -> ClaimedRow:
    row = claims.claim(id, KIND, claimed_by="n/1.1#a", fifo=False, sent_at=sent_at)  # type: ignore[arg-type]
    assert row is not None
    return row


@pytest.mark.slow
def test_a_message_says_when_it_was_sent(stack: Stack) -> None:
    """The time from the row reaches the attempt."""
    stack.start(apis=0, sandbox=False)
    id = accept(KIND, publish=False)
    wait_until(lambda: Operation.objects.get(pk=id).state == "done")
    row = Operation.objects.get(pk=id)
    assert row.sent_at is not None
    assert row.history.get().queued_at == row.sent_at
    assert sent_at_of(sent_at_header(row.sent_at)) == row.sent_at
    assert sent_at_of(sent_at_header(None)) is None
