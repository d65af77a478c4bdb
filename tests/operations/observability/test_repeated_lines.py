"""Lines about an outage are repeated less and less often."""

import logging
from typing import Any

import pytest

from operations.observability.repeated_lines import RepeatedLines

pytestmark = pytest.mark.slow


def record(event: str, name: str = "x", **extra: Any) -> logging.LogRecord:
    made = logging.makeLogRecord({"name": name, "levelno": logging.ERROR, "msg": event})
    made.__dict__.update(extra)
    return made


def test_the_same_outage_is_logged_after_growing_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Another reason, and an outage after a silence, are logged at once."""
    seconds = 0.0
    monkeypatch.setattr("operations.observability.repeated_lines.time.monotonic", lambda: seconds)
    lines = RepeatedLines()
    logged = []
    for second in range(100):
        seconds = float(second + 1)
        line = record("broker_unavailable", reason="wrong password")
        if lines.filter(line):
            logged.append((second, getattr(line, "repeated", 0)))
    assert logged == [(0, 0), (5, 4), (15, 9), (35, 19), (75, 39)]
    assert lines.filter(record("broker_unavailable", reason="no route"))
    seconds = 1_000.0
    assert lines.filter(record("broker_unavailable", reason="wrong password"))
    assert all(lines.filter(record("message_rejected", reason="x")) for _ in range(3))


def test_the_stack_that_beat_prints_is_left_out() -> None:
    lines = RepeatedLines()
    line = record("Message Error: no\n['  File \"a\", line 1', …]", "celery.beat")
    assert lines.filter(line)
    assert line.getMessage() == "Message Error: no"
    assert not lines.filter(record("Message Error: no\n…", "celery.beat"))
