"""What runs every second reads each waiting operation once, whatever PostgreSQL expects to find.

Its statistics are older than a backlog that has just grown. So it expects a single row, and may
plan to read a table again for each one.
"""

from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial

import pytest
from django.db import connection
from django.db.models import F

from operations.engine.broker import get_broker
from operations.models import Operation
from operations.operators.diagnostics.exporter.operation_metrics import (
    attempts,
    backlog,
    dead_letters,
)
from operations.operators.diagnostics.figures.kind_status import list_kinds
from operations.running.dispatch.dispatcher import Dispatcher
from operations.store.waiting import outbox
from tests.lab import accepting
from tests.lab.query_plans import explained
from tests.lab.services import ValkeyServer

pytestmark = pytest.mark.slow

WAITING, DEAD = 2_000, 300
#: How often one step of a statement may touch a row.
TIMES = 5


def make_one_round() -> None:
    Dispatcher(get_broker()).run(stopping=lambda _: True)


def send_lost_messages() -> None:
    Operation.objects.filter(state="pending").update(sent_at=datetime(2020, 1, 1, tzinfo=UTC))
    outbox.unmark_overdue(["scripted.strict"])
    assert not Operation.objects.exclude(sent_at=None).exists()


def read_metrics() -> None:
    for source in (backlog, attempts, dead_letters):
        list(source())


@pytest.mark.in_ci("*-5000")
@pytest.mark.new_database
@pytest.mark.usefixtures("database")
@pytest.mark.parametrize("earlier", [0, 5_000])
@pytest.mark.parametrize("work", [make_one_round, send_lost_messages, read_metrics, list_kinds])
def test_a_new_backlog_is_not_read_again_and_again(
    broker: ValkeyServer, caplog: pytest.LogCaptureFixture, work: Callable[[], object], earlier: int
) -> None:
    """Nor if an earlier one has left some indexes larger than others."""
    user = accepting.owner()
    accepting.backlog(earlier, user=user, resource="r", sent=True)
    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM operations_operation")
        cursor.execute("VACUUM ANALYZE operations_operation")
    store = partial(accepting.backlog, kind="scripted.strict", user=user, resource="r")
    store(DEAD, state="dead", analyze=False)
    store(WAITING, analyze=False)
    Operation.objects.update(resource=F("seq"))
    with explained() as statements:
        work()
    assert statements
    assert [statement for statement in statements if statement.rows > TIMES * WAITING] == []
    assert [record.getMessage() for record in caplog.records if record.levelname == "ERROR"] == []
