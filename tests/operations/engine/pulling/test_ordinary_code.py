"""One list of what handlers do, on processes, and on threads with few and very few connections."""

import pytest
from django.db import connection

from operations.models import Attempt
from tests.lab.process import is_gone
from tests.lab.scripted.models import Counter
from tests.lab.waiting import wait_until
from tests.operations.engine.pulling.threaded.helpers import ended, jobs, labels, start

pytestmark = pytest.mark.slow

WORKERS = {
    "processes": (3, ()),
    "threads": (1, ("--threads", "12")),
    "two connections": (1, ("--threads", "12", "--connections", "2")),
}
_running = {}


@pytest.fixture(
    scope="module",
    params=[
        "processes",
        "threads",
        pytest.param("two connections", marks=pytest.mark.release),
    ],
)
def name(request):
    return request.param


@pytest.fixture(autouse=True)
def _worker(shared_stack, name):
    if name not in _running or not _running[name].is_running:
        while _running:
            _running.popitem()[1].terminate()
        processes, arguments = WORKERS[name]
        _running[name] = start(shared_stack, *arguments, processes=processes)


def ordinary(kind, count=1, **payload):
    return jobs(kind, count, app="ordinary", **payload)


def assert_done_at_once(rows):
    states = {(row.state, row.attempts) for row in ended(rows)}
    errors = Attempt.objects.filter(operation__in=rows).exclude(error_type="")
    assert states == {("done", 1)}, list(errors.values_list("error_type", "message"))


@pytest.mark.in_ci("processes-*", "threads-*")
@pytest.mark.parametrize("kind", ["logging", "locking"])
def test_a_lock_around_a_query_is_no_deadlock(kind):
    assert_done_at_once(ordinary(kind, 12))


def test_hooks_keep_the_connection_of_their_transaction():
    assert_done_at_once(rows := ordinary("hooked", 6))
    wait_until(lambda: len(labels(rows)) == 6)
    assert labels(rows) == ["True"] * 6


@pytest.mark.in_ci("processes-*")
@pytest.mark.parametrize(
    "sql",
    [
        "SELECT become('a')",
        "CALL turn_into('a')",
        "DO $$ BEGIN PERFORM become('a'); END $$",
        "SELECT set_config('app.tenant', 'a', false), set_config('app.other', 'b', true)",
    ],
)
def test_a_setting_lasts_for_its_attempt_however_it_was_made(sql):
    body = "(name text) {} LANGUAGE sql AS $$ SELECT set_config('app.tenant', name, false) $$"
    with connection.cursor() as cursor:
        cursor.execute(f"CREATE OR REPLACE FUNCTION become{body.format('RETURNS text')}")
        cursor.execute(f"CREATE OR REPLACE PROCEDURE turn_into{body.format('')}")
    assert [row.result for row in ended(ordinary("setting", 3, sql=sql))] == [["", "a"]] * 3


@pytest.mark.in_ci("processes-*")
@pytest.mark.parametrize("kind", ["iterating", "iterating_atomic"])
def test_so_does_one_that_an_iterator_has_made(kind):
    assert [row.result for row in ended(ordinary(kind, 8))] == [["", "a"]] * 8


def test_an_advisory_lock_lasts_until_the_commit():
    assert_done_at_once(ordinary("increment", 20))
    assert Counter.objects.filter(name="increment", value=20).delete()[0] == 1


def test_an_attempt_that_has_lost_its_settings_is_retried():
    (row,) = ended(rows := ordinary("dropped"))
    assert (row.state, labels(rows)) == ("done", ["a"])
    assert row.history.earliest("epoch").error_type == "SessionLost"


@pytest.mark.parametrize("kind", ["looking", "looking_awaited"])
def test_a_handler_that_may_catch_the_soft_limit_sees_the_operation_it_has_enqueued(kind):
    assert_done_at_once(rows := ordinary(kind))
    assert rows.get().result == "pending"


BUSY = (
    *("python", "long query", "short queries", "transactions", "other database", "program"),
    *("enqueue", "finalizer"),
)


@pytest.mark.in_ci("processes-late", "threads-late")
@pytest.mark.parametrize("kind", ["late", "late_awaited"])
def test_the_soft_limit_arrives_as_itself_and_the_handler_can_write_afterwards(kind):
    rows = {how: ordinary(kind, how=how) for how in BUSY}
    for each in rows.values():
        assert_done_at_once(each)
    assert {how: labels(each) for how, each in rows.items()} == {how: ["caught"] for how in BUSY}


@pytest.mark.in_ci("processes-late_atomic-*")
@pytest.mark.parametrize(
    ("kind", "how"),
    [
        *(("late_atomic", how) for how in ("long query", "short queries", "short writes")),
        ("late_atomic", "plain task"),
        ("late_atomic_awaited", "long query"),
        ("late_atomic_by_alias", "long query"),
    ],
)
def test_an_atomic_handler_keeps_its_earlier_writes_and_can_add_more(kind, how):
    assert_done_at_once(rows := ordinary(kind, how=how))
    assert labels(rows) == ["before", "caught"]


def test_it_does_not_matter_under_which_name_a_handler_catches_the_limit():
    assert_done_at_once(rows := ordinary("careless"))
    assert labels(rows) == [""]


@pytest.mark.in_ci("processes")
def test_a_transaction_that_the_soft_limit_has_aborted_commits_nothing_and_is_no_bug():
    rows = ordinary("late_atomic", how="long write") | ordinary("late_without_savepoint")
    found = {(row.history.get().category, row.history.get().error_type) for row in ended(rows)}
    assert (found, labels(rows)) == ({("timeout", "SoftTimeLimitExceeded")}, [])


@pytest.mark.in_ci("processes")
def test_a_program_ends_with_its_timed_out_attempt(tmp_path):
    rows = ordinary("shell", file=(file := tmp_path / "pid"))
    for kind in ("parent", "parent_awaited", "spawning", "forking"):
        rows |= ordinary(kind)
    ended(rows)
    pids = [*labels(rows), file.read_text()]
    assert len(pids) == 5
    wait_until(lambda: all(is_gone(int(pid)) for pid in pids))


@pytest.mark.in_ci("processes")
def test_a_program_that_starts_after_the_soft_limit_may_finish():
    assert [row.result for row in ended(ordinary("falling_back", 3))] == [0] * 3


def test_the_soft_limit_leaves_no_lock_taken():
    assert ended(ordinary("acquiring"))[0].result is False
