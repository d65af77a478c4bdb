import re

import pytest

from operations import testing
from operations.definitions import registry
from operations.models import DeadLetter
from operations.observability import tracebacks
from tests.lab.scripted.operations import local


def files(text):
    return re.findall(r'File "(.*)"', text)


def test_the_stored_and_the_logged_traceback_start_at_the_handler(db, caplog):
    local.enqueue(script=["bug"] * 3)
    testing.drain(skip_waits=True, raise_errors=False)
    logged = next(record for record in caplog.records if record.msg == "attempt_failed")
    for text in (DeadLetter.objects.get().traceback, logged.exc_text):
        assert files(text)[0].endswith("scripted/operations.py")
        assert "a bug in the script" in text


def test_a_traceback_without_the_users_code_stays_whole():
    with pytest.raises(Exception, match="missing") as raised:
        registry.get("missing")
    error = raised.value.with_traceback(raised.tb.tb_next)
    assert files(tracebacks.formatted(error))[-1].endswith("registry.py")
