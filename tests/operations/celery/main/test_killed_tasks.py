"""What is known about a task that hangs or is killed in the project's own worker."""

import io
import os
import signal
import time
from unittest import mock

import pytest
from celery.exceptions import WorkerLostError
from django.core.management import call_command

from operations.celery.calls import own_connection
from operations.celery.child.heartbeat import LOG_DELAY_IF_SCARCE, TaskHeartbeat
from operations.models import Operation
from operations.observability import process_exits
from operations.running.attempts.stored_log import StoredLog
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow


def hanging(app):
    """Return a call whose log so far is stored, and the process that runs it."""
    call = Operation.objects.get(pk=app.tasks["hangs"].delay("open-sesame").id)
    text = wait_until(call.logs.first).text
    assert "connecting with [hidden]" in text
    return call, int(text.split()[-1])


def report(call):
    call_command("sekali", "calls", "show", str(call.pk), stdout=(out := io.StringIO()))
    return out.getvalue()


def test_a_killed_or_terminated_child_leaves_its_log(site):
    # The claim outlasts a wait, but a log that was not stored is tried again after a third of it.
    site.env |= {"SEKALI_MAX_LOSSES": "1", "SEKALI_CLAIM_TTL": "150"}
    worker = site.worker("-c 1")
    with site.app() as app:
        call, child = hanging(app)
        os.kill(child, signal.SIGKILL)
        killed = f"Child process {child} was killed by signal 9 (SIGKILL)."
        assert killed in wait_until(call.letters.first).message
        for text in (killed, "out of memory", f"(main process {worker.pid})", "connecting"):
            assert text in report(call)

        call, _ = hanging(app)
        app.control.revoke(call.payload["celery"]["id"], terminate=True, signal="SIGKILL")
        wait_until(lambda: "now cancelled" in report(call))
        assert "connecting" in report(call)
        assert "out of memory" not in report(call)


@pytest.mark.in_ci("prefork")
@pytest.mark.parametrize("pool", ["prefork", "threads", "solo"])
def test_a_task_that_exits_runs_once_and_shows_its_message(site, pool):
    site.worker(f"-P {pool} -c 1")
    with site.app() as app:
        result = app.tasks["exits"].delay("ada.example")
        letter = wait_until(Operation.objects.get(pk=result.id).letters.first)
        assert "sys.exit('[hidden] is not configured')" in letter.message
        assert (result.state, type(result.result)) == ("FAILURE", RuntimeError)
        assert site.notes.of(result.id).count("ran") == 1


@pytest.mark.release
@pytest.mark.parametrize("pool", ["threads", "gevent"])
def test_a_pool_without_children_stores_the_log_so_far(site, pool):
    site.env["SEKALI_CLAIM_TTL"] = "9"  # the heartbeat stores the log
    worker = site.worker(f"-P {pool} -c 1")
    with site.app() as app:
        call, _ = hanging(app)
        os.kill(worker.pid, signal.SIGKILL)
        assert "connecting" in report(call)


@pytest.mark.parametrize(
    ("status", "beginning"),
    [
        ("signal 11 (SIGSEGV)", "Child process 7 was killed by signal 11 (SIGSEGV)"),
        ("signal 40", "Child process 7 was killed by signal 40"),
        ("exitcode 3", "Child process 7 exited with code 3"),
        ("exitcode 0", ""),
    ],
)
def test_the_message_says_only_what_celery_knows(status, beginning):
    code = process_exits.code_in(WorkerLostError(f"Worker exited prematurely: {status} Job: 1."))
    assert process_exits.describe(7, code).partition(".")[0] == beginning


def test_the_code_of_a_task_that_calls_exit():
    assert [process_exits.code_in(SystemExit(code)) for code in (4, None, "no")] == [4, 0, 1]


def test_the_log_so_far_is_put_off_where_connections_are_scarce(db):
    own_connection.server.is_nearly_full = True
    heartbeat = TaskHeartbeat(mock.Mock())
    with mock.patch.object(StoredLog, "store_so_far") as store:
        heartbeat.store_log()
        assert not store.called
        heartbeat.log_due_at = time.monotonic() - LOG_DELAY_IF_SCARCE - 1
        heartbeat.store_log()
        assert store.called
