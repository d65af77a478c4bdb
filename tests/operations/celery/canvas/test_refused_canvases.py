"""A chord or group that raises because Redis is full or down leaves no part behind."""

from contextlib import contextmanager, nullcontext
from unittest import mock
from urllib.error import URLError

import pytest
import redis
from celery import chain, chord, group

from operations import testing
from operations.celery.caller import groups
from operations.celery.calls import publishing, report
from operations.models import Operation
from tests.lab.durable import declare
from tests.lab.durable.backend_faults import configured, down
from tests.lab.durable.canvas_app import tasks

pytestmark = pytest.mark.slow

__all__ = ["tasks"]

#: Celery raises ``RuntimeError`` when it can't subscribe to a result.
ERRORS = redis.RedisError, RuntimeError

CANVASES = {
    "chord": lambda t: chord(t.parts("abc"), t.body.s()),
    "several_batches": lambda t: chord(t.parts("abcdefghi"), t.body.s()),
    "generator": lambda t: chord((t.part.si(value) for value in "abc"), t.body.s()),
    "chains": lambda t: chord([chain(t.parts(two)) for two in ("ab", "cd")], t.body.s()),
    "keys": lambda t: chord([t.part.si(value).set(key=value) for value in "abc"], t.body.s()),
    "in_group": lambda t: group(t.part.si("a"), chord(t.parts("bcdefg"), t.body.s())),
}


@pytest.fixture(autouse=True)
def _small_batches(monkeypatch):
    monkeypatch.setattr(groups, "MOST_CALLS", 4)


def full(app):
    return configured(app, "maxmemory", 1)


@contextmanager
def down_without_retries(app):
    policy = {"max_retries": 0}
    with mock.patch.object(app.backend, "retry_policy", policy), down(app):
        yield


@pytest.mark.in_ci("chord-*", "chains-*")
@pytest.mark.parametrize("outage", [full, down_without_retries])
@pytest.mark.parametrize("canvas", CANVASES)
def test_sending_it_again_runs_each_part_once(tasks, canvas, outage):
    with outage(tasks.app), pytest.raises(ERRORS):
        CANVASES[canvas](tasks).delay()
    assert Operation.objects.count() == 0
    CANVASES[canvas](tasks).delay()
    tasks.work()
    assert (set(tasks.runs.values()), len(tasks.bodies)) == ({1}, 1)


@pytest.mark.parametrize("collect", [list, iter])
def test_a_group_whose_backend_is_down_leaves_no_member(tasks, collect):
    with down_without_retries(tasks.app), pytest.raises(ERRORS):
        group(collect(tasks.parts("abc"))).delay()
    assert Operation.objects.count() == 0


def test_the_replay_of_a_task_that_sends_a_chord_repeats_no_part(tasks):
    def fan_out(_name):
        with next(outages):
            CANVASES["chord"](tasks).delay()

    outages = iter([full(tasks.app), nullcontext()])
    declare(tasks.app, fan_out, name="shop.fan_out").delay("order")
    tasks.work()
    tasks.replay("order")
    tasks.work()
    assert (tasks.runs, tasks.bodies) == (dict.fromkeys("abc", 1), [["a", "b", "c"]])


@pytest.mark.parametrize(
    ("canvas", "guard", "left"),
    [
        ("chord", (report, "is_unreachable"), 2),
        ("several_batches", (publishing, "check_backend"), 8),
    ],
)
def test_without_each_guard_parts_are_left(tasks, canvas, guard, left):
    with full(tasks.app), mock.patch.object(*guard, return_value=False), pytest.raises(ERRORS):
        CANVASES[canvas](tasks).delay()
    assert Operation.objects.count() == left


def test_a_generators_own_error_keeps_its_members_as_on_celery(tasks):
    def members():
        yield from tasks.parts("abc")
        raise FileNotFoundError

    with pytest.raises(FileNotFoundError):
        group(members()).delay()
    assert Operation.objects.count() == 2  # Celery reads ahead


@pytest.mark.parametrize(("canvas", "probes"), [("chord", 0), ("several_batches", 1)])
def test_only_a_chord_that_is_stored_in_batches_probes_its_backend(tasks, canvas, probes):
    with mock.patch.object(publishing, "check_backend", wraps=publishing.check_backend) as check:
        CANVASES[canvas](tasks).delay()
    assert [bool(call.kwargs) for call in check.call_args_list].count(True) == probes


@pytest.mark.parametrize(
    ("error", "is_outage"),
    [
        (ConnectionRefusedError(), True),
        (OSError("Server unexpectedly closed connection"), True),
        (FileNotFoundError(), False),
        (URLError("the project's own service"), False),
    ],
)
def test_an_error_of_the_projects_own_sending_is_no_outage(tasks, error, is_outage):
    """An overridden ``apply_async()`` may raise it, in a group or for a link."""
    with mock.patch.object(tasks.body, "apply_async", side_effect=error):
        with pytest.raises(OSError):  # noqa: PT011
            group(*tasks.parts("ab"), tasks.body.s()).delay()
        assert Operation.objects.count() == (0 if is_outage else 2)
        call = tasks.part.apply_async(["c"], link=tasks.body.s())
        testing.drain(raise_errors=False)
    assert Operation.objects.get(pk=call.id).state == ("done" if is_outage else "dead")
