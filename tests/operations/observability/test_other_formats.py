"""A formatter that shows only the message, as Celery's does, gets the whole event."""

import copy
import json

import pytest

from operations.observability import logs
from sekali.reporting import GuardedLogger

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("log", [logs.get_logger("operations.test"), GuardedLogger("locks.test")])
def test_a_line_says_what_happened_to_which_task_and_why(caplog, log):
    reason = "redis://:hunter2@broker/0 is 100% full\nFAKE"
    with logs.context(kind="celery:billing.charge"):
        log.warning("broker_unavailable", extra={"reason": reason})
    (record,) = caplog.records
    line = record.getMessage()
    assert line.startswith("broker_unavailable: ")
    assert "billing.charge" in line
    assert "is 100% full\\nFAKE" in line
    assert "hunter2" not in line
    assert copy.deepcopy(record).getMessage() == line
    # Filters and Sekali's own formats still find the event by its name.
    assert record.msg == "broker_unavailable"
    assert json.loads(logs.JSONFormatter().format(record))["event"] == "broker_unavailable"
