"""An operation that is scheduled for later waits in its row, and burdens nothing."""

from datetime import timedelta

import pytest
from django.db import connection
from django.db.models import F
from django.db.models.functions import Now

from operations import operation
from operations.engine.broker import get_broker
from operations.models import Operation
from operations.operators.diagnostics.figures.kind_status import list_kinds
from operations.running.dispatch.dispatcher import Dispatcher
from operations.store.controls.load_shedding import LoadShedding
from operations.store.ending import rescue, settlement
from operations.store.ending.ending_types import Done
from operations.store.waiting import outbox
from tests.lab.accepting import accept, backlog, owner
from tests.lab.query_plans import explained
from tests.operations.store import strict_kind
from tests.operations.store.steps import RETENTION, claim

pytestmark = pytest.mark.usefixtures("own_kinds")

LATER = timedelta(days=3)
KIND = "test.remind"


@pytest.fixture
def remind():
    @operation(KIND, resource="r", order="fifo")
    def remind() -> None: ...

    return remind


def travel(time):
    columns = ("created_at", "run_after", "not_before", "due_at")
    Operation.objects.update(**{column: F(column) - time for column in columns})


def status():
    return next(kind for kind in list_kinds() if kind.kind == KIND)


def test_it_is_sent_at_its_time_whatever_became_of_the_broker(db, broker, remind):
    id = remind.using(run_after=LATER).enqueue().id
    assert Dispatcher(get_broker()).round() == 0
    broker.flush()
    assert Dispatcher(get_broker()).round() == 0
    assert strict_kind.claim(id, KIND) is None, "a stray message started it"
    travel(LATER)
    assert len(outbox.end_delays(10)) == 1
    assert strict_kind.due(KIND) == [id]


def test_it_is_no_backlog_and_its_age_counts_from_its_time(db, remind, settings, monkeypatch):
    monkeypatch.setattr("operations.store.controls.load_shedding.INTERVAL", 600)  # a refusal lasts
    settings.SEKALI_SHED_DEPTH = 2
    remind.using(run_after=LATER, owner=owner()).enqueue()
    remind.using(run_after=2 * LATER, owner=owner()).enqueue_many([{}] * 5)
    assert (status().pending, status().oldest) == (0, 0)
    travel(LATER)
    outbox.end_delays(10)
    LoadShedding().update()
    assert (status().pending, status().ready, status().shedding) == (1, 1, False)
    assert status().oldest < 3600
    travel(timedelta(hours=2))
    LoadShedding().update()
    assert status().shedding


def test_it_holds_no_place_in_the_order_of_its_resource(db, remind):
    remind.using(run_after=LATER).enqueue()
    (now,) = remind.enqueue_many([{}])
    assert strict_kind.due(KIND) == [now.id]
    assert strict_kind.claim(now.id, KIND)


def test_an_operator_can_run_it_now(db, remind):
    id = remind.using(run_after=LATER).enqueue().id
    assert outbox.run_now([id]) == [id]
    assert outbox.run_now([id]) == []
    assert status().oldest >= 0
    assert strict_kind.due(KIND) == [id]


@pytest.mark.parametrize("analyzed", [False, True])
def test_no_statement_reads_the_scheduled_rows(database, broker, locks, analyzed, caplog):
    kind = "scripted.strict"
    backlog(3_000, kind, user=owner(), resource="r", analyze=False)
    Operation.objects.update(asleep=True, not_before=Now() + LATER, due_at=Now() + LATER)
    backlog(3_000, kind, state="cancelled", analyze=False)
    with connection.cursor() as cursor:
        cursor.execute(f"VACUUM (ANALYZE {analyzed}) operations_operation")
    with explained() as statements:
        first, _ = accept(kind, on="r"), accept(kind, on="r", publish=False)
        Dispatcher(get_broker()).run(lambda _: True)
        assert settlement.settle(claim(first, kind).row, Done(None), retention=RETENTION)
        list_kinds()
        rescue.rescue_claims_of("n/1.1")
    assert [statement for statement in statements if statement.rows > 300] == []
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []
