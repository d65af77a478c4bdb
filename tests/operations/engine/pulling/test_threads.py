"""``sekali_worker --threads``: one worker, whose handlers misbehave."""

import pytest
from django.core.management import CommandError, call_command
from django.db import connection

from operations.calling.handles import Handle
from operations.engine.broker import get_broker
from operations.engine.broker.messages import Outgoing
from operations.models import Attempt, DeadLetter
from tests.lab.waiting import wait_until
from tests.operations.engine.pulling.threaded.helpers import at_gate, ended, jobs, labels, start

pytestmark = pytest.mark.slow

THREADS, CONNECTIONS = 16, 3
#: The connections of the heartbeat, the dispatcher, the worker's row and Celery's main thread.
OTHERS = 4


@pytest.fixture
def worker(shared_stack):
    if not shared_stack.workers:
        start(shared_stack, "--threads", str(THREADS), "--connections", str(CONNECTIONS))
    return shared_stack.workers[0]


@pytest.fixture
def gate(tmp_path):
    yield tmp_path / "gate"
    (tmp_path / "gate").touch()


def sessions(condition="true"):
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() "
            f"AND backend_type = 'client backend' AND pid <> pg_backend_pid() AND {condition}"
        )
        return cursor.fetchone()[0]


@pytest.mark.release
def test_waiting_jobs_hold_no_connection(worker, gate):
    calling, plain = jobs("calling", 7, gate=gate), jobs("plain", 7, gate=gate)
    assert len(set(at_gate(gate, 14))) == 1
    wait_until(lambda: sessions() <= CONNECTIONS + OTHERS)
    assert ended(jobs("atomic", gate="/"))[0].state == "done"
    gate.touch()
    assert {row.state for row in ended(calling)} == {"done"}
    assert labels(calling) == ["after"] * 7 + ["before"] * 7
    assert [row.result for row in ended(plain)] == [1] * 7


def test_an_atomic_operation_is_pending_until_it_has_a_connection(worker, gate):
    holding = jobs("atomic", CONNECTIONS - 1, gate=gate)
    at_gate(gate, CONNECTIONS - 1)
    cancelled = jobs("atomic", gate="/")
    waiting = jobs("atomic", gate="/")
    later = jobs("calling", 2, gate="/")  # these get additional connections
    assert {row.state for row in ended(later)} == {"done"}
    assert set((cancelled | waiting).values_list("state", "attempts")) == {("pending", 0)}
    Handle(cancelled.get().id).cancel()
    gate.touch()
    assert {(row.state, row.attempts) for row in ended(holding | waiting)} == {("done", 1)}
    assert (cancelled.get().state, labels(cancelled)) == ("cancelled", [])
    wait_until(lambda: sessions() <= CONNECTIONS + OTHERS)


def test_wake_ups_for_an_operation_without_a_connection_do_not_take_all_threads(worker, gate):
    holding = jobs("atomic", CONNECTIONS - 1, gate=gate)
    at_gate(gate, CONNECTIONS - 1)
    waiting = jobs("atomic", gate="/")
    row, broker = waiting.get(), get_broker()
    broker._send([Outgoing(row.kind, str(row.id), row.kind)] * 2 * THREADS)
    wait_until(lambda: not broker.count_ready(row.kind))
    assert ended(jobs("calling", gate="/"))[0].state == "done"
    assert set(holding.values_list("state", flat=True)) == {"running"}
    gate.touch()
    assert {(row.state, row.attempts) for row in ended(holding | waiting)} == {("done", 1)}


@pytest.mark.parametrize(
    ("sql", "kept"),
    [
        ("SET app.tenant = 'a'", "a"),
        ("-- who asks\nSET app.tenant = 'a'", "a"),
        ("SELECT set_config('app.tenant', 'a', false)", "a"),
        ("DO $$ BEGIN EXECUTE 'S' || 'ET app.tenant = a'; END $$", "a"),
        ("SELECT set_config('app.tenant', 'a', false), set_config('app.x', 'b', true)", "a"),
    ],
)
def test_a_session_setting_reaches_no_other_attempt(worker, gate, sql, kept):
    setter = jobs("setting", gate=gate, sql=sql)
    at_gate(gate, 1)
    beside = jobs("setting", 4, gate="/", sql="SELECT 1")
    assert {tuple(row.result) for row in ended(beside)} == {("", "")}
    gate.touch()
    assert ended(setter)[0].result == ["", kept]
    after = jobs("setting", 4, gate="/", sql="SELECT 1")
    assert {tuple(row.result) for row in ended(after)} == {("", "")}


def test_a_fork_and_the_next_attempt_get_connections_of_their_own(worker):
    assert len(set(ended(jobs("forking"))[0].result)) == 3
    assert ended(jobs("manual"))[0].state == "done"
    after = jobs("plain", 2 * CONNECTIONS, gate="/")
    ended(after)
    assert len(labels(after)) == 2 * CONNECTIONS


def test_a_fork_holds_up_no_program_of_another_thread(worker):
    assert ended(jobs("forking_beside"))[0].state == "done"


def test_lastval_never_returns_the_value_of_another_attempt(worker):
    assert "use RETURNING" in ended(jobs("last_id"))[0].result


def test_the_soft_limit_interrupts_only_its_own_handler(worker, gate):
    neighbour = jobs("calling", gate=gate)
    (pid,) = at_gate(gate, 1)
    late = jobs("hasty", how="spin") | jobs("hasty", how="sleep") | jobs("hasty", how="query")
    ended(late)
    letters = DeadLetter.objects.filter(operation__in=late)
    assert [letter.error_type for letter in letters] == ["SoftTimeLimitExceeded"] * 3
    assert labels(late) == []
    wait_until(lambda: not sessions("query LIKE '%pg_sleep%' AND state = 'active'"))
    gate.touch()
    assert ended(neighbour)[0].result == pid


def test_a_stuck_thread_loses_its_attempt_and_its_neighbours_finish(worker, gate, tmp_path):
    neighbour, pipe = jobs("calling", gate=gate), tmp_path / "pipe"
    (pid,) = at_gate(gate, 1)
    stuck = jobs("stuck", gate=pipe)
    assert ended(stuck)[0].state == "done"
    first = Attempt.objects.filter(operation__in=stuck).earliest("epoch")
    assert (first.category, first.error_type) == ("timeout", "TimeLimitExceeded")
    assert not sessions(f"xact_start < '{first.finished_at}'")
    assert "threaded/operations.py" in worker.output().partition("thread_given_up")[2]

    pipe.open("w").close()  # its reader may leave at once, at the pending soft limit
    wait_until(pipe.with_suffix(".over").exists)
    assert labels(stuck) == []
    gate.touch()
    (row,) = ended(neighbour)
    assert (row.state, row.attempts, row.result) == ("done", 1, pid)


def test_a_handler_cannot_end_as_done_after_its_hard_limit(worker):
    (row,) = ended(jobs("stubborn"))
    first = Attempt.objects.filter(operation=row).earliest("epoch")
    assert first.error_type == "TimeLimitExceeded"


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--threads", "0"], "--threads must be at least 1"),
        (["--threads", "10001"], "--threads must be at most"),
        (["--threads", "5", "--connections", "1"], "--connections must be at least 2"),
        (["--connections", "5"], "--connections needs --threads"),
    ],
)
def test_wrong_sizes_are_refused(arguments, message):
    with pytest.raises(CommandError, match=message):
        call_command("sekali_worker", *arguments)
