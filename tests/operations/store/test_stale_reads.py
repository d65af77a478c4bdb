"""After a switchover, a connection that has stayed on the old primary hides no operation."""

import uuid

import pytest
from django.db import connection

from operations import OperationNotFound, operation
from operations.calling.handles import Handle
from operations.models import Operation
from operations.store.claiming import claims
from operations.store.database import DatabaseUnavailable, patiently, persistently
from operations.store.ended import reading
from operations.store.waiting import delivery
from tests.lab.connecting import connected_with
from tests.operations.running.attempts.running import sql, write

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database", "broker")]

KIND = "t.work"
WORKERS_READS = {
    "named": lambda id: reading.named(id, KIND),
    "delivery": delivery.find,
    "claim": lambda id: claims.claim_made(id, KIND, claimed_by="w#1"),
}


@pytest.fixture(scope="module")
def old_primary(lab, migrated_template):
    lab.postgres.start()
    lab.postgres.create("old_primary", migrated_template)
    return "old_primary"


@pytest.fixture
def id(database, broker, own_kinds, old_primary, settings):
    """A running operation that only a new connection can see."""
    settings.SEKALI_ROLE = "worker"
    id = operation(KIND)(write).enqueue().id
    claims.claim(id, KIND, claimed_by="w#1", fifo=False)
    new_primary = connection.settings_dict["NAME"]
    with connected_with(NAME=old_primary) as db:
        for read in [*WORKERS_READS.values()] * 3:  # a worker has prepared its statements
            assert read(id) is None
        sql("SET default_transaction_read_only = on")
        db.settings_dict["NAME"] = new_primary
        assert not Operation.objects.exists()  # the negative control: a plain read is misled
        yield id


@pytest.mark.parametrize("read", WORKERS_READS)
def test_a_worker_leaves_the_old_primary(id, read):
    with pytest.raises(DatabaseUnavailable, match="read-only"):
        persistently(lambda: WORKERS_READS[read](id))
    assert patiently(lambda: WORKERS_READS[read](id))


def test_a_caller_finds_its_operation_and_keeps_its_session(id):
    session = connection.connection
    assert Handle(id).state == "running"
    with pytest.raises(OperationNotFound):
        Handle(uuid.uuid4()).refresh()
    assert connection.connection is session
