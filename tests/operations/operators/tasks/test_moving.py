"""``sekali calls move``. Nothing else gives a waiting call another queue."""

import json
from io import StringIO

import pytest
from django.core.management import CommandError, call_command
from django.db import transaction
from django.db.models import F

from operations import testing
from operations.admin import audit_text
from operations.celery.dispatcher import dispatching
from operations.management import moving
from operations.models import AuditEntry, Operation
from operations.operators.diagnostics.doctor import fleet
from tests.lab import durable as tasks
from tests.lab.durable.echo_app import app, declare, echo, take
from tests.lab.nodes import add_node
from tests.operations.running.attempts.running import elsewhere

__all__ = ["app", "echo"]

pytestmark = pytest.mark.slow
REASON = "--reason=The route was missing."


@pytest.fixture(autouse=True)
def _worker(app):
    add_node(queues=["media"])


def move(*arguments, old="celery", new="media"):
    out = StringIO()
    queues = f"--from={old}", f"--to={new}"
    call_command("sekali", "calls", "move", *queues, *arguments, stdout=out, stderr=out)
    return out.getvalue()


def dispatched(app):
    """Let the dispatcher look for overdue and unsent calls, and return what reaches ``media``."""
    Operation.objects.filter(state="pending").exclude(sent_at=None).update(due_at=F("sent_at"))
    dispatching.resend_lost(["celery:echo"])
    dispatching._send({"celery:echo"})
    return take(app, "media")


def queues():
    return list(Operation.objects.order_by("seq").values_list("queue", flat=True))


def test_a_call_stays_in_an_unread_queue_although_the_dispatcher_routes_differently(app, echo):
    echo.delay()
    app.conf.task_routes = {"echo": {"queue": "media"}}
    assert (dispatched(app), queues()) == ([], ["celery"])
    Operation.objects.update(sent_at="2020-01-01T00:00Z", not_before="2020-01-01T00:00Z")
    (finding,) = fleet.check_unserved_queues()
    assert "manage.py sekali calls move --from celery --to QUEUE" in finding.action


@pytest.mark.quick
def test_moved_calls_keep_their_ids_order_and_times(app, echo, monkeypatch):
    monkeypatch.setattr(moving, "BATCH", 2)
    ids = [echo.apply_async([number], queue="celery").id for number in range(3)]
    echo.apply_async(countdown=600)
    later = Operation.objects.filter(asleep=True)
    times = later.values("not_before", "due_at").get()
    assert move(REASON) == "Moved calls: 4.\n"
    assert [each.headers["id"] for each in dispatched(app)] == ids
    assert (queues(), later.values("not_before", "due_at").get()) == (["media"] * 4, times)
    entry = AuditEntry.objects.get()
    assert entry.reason == "The route was missing."
    assert audit_text.sentence(entry).endswith("moved 4 calls from queue celery to queue media.")


def test_without_a_reason_the_calls_are_only_counted(app, echo):
    echo.delay(), echo.delay(), declare(app, "other").delay()
    assert move().splitlines()[:3] == ["Calls to move: 3.", "  echo: 2", "  other: 1"]
    assert json.loads(move("ech*", "--json")) == {"count": 2}
    assert (queues(), AuditEntry.objects.count()) == (["celery"] * 3, 0)


def test_only_the_selected_calls_of_this_deployment_move(app, echo):
    echo.delay(), testing.drain()
    declare(app, "other").delay(), echo.apply_async(queue="mail"), echo.delay()
    Operation.objects.filter(pk=Operation.objects.latest("seq").pk).update(deployment="staging")
    echo.delay(), echo.delay()
    assert json.loads(move("echo", "--limit=1", "--json", REASON)) == {"moved": 1}
    assert queues() == ["celery", "celery", "mail", "celery", "media", "celery"]


def test_a_call_whose_queue_is_only_in_its_payload_moves(app, echo):
    echo.delay()
    Operation.objects.update(queue=None)
    move(REASON)
    assert len(dispatched(app)) == 1


@pytest.mark.parametrize("options", [{}, {"throw": False}])
def test_a_retry_moves_with_its_own_arguments(app, options):
    def echo(self, step):
        self.retry([step + 1], countdown=0, **options)

    tasks.declare(app, echo, name="echo", bind=True).delay(0)
    testing.drain(once=True)
    move(REASON)
    assert [each.decode()[0] for each in dispatched(app)] == [[1]]


def test_a_locked_call_is_left_and_counted(echo):
    echo.delay(), echo.delay()
    with transaction.atomic():
        Operation.objects.select_for_update().earliest("seq")
        assert "or were locked: 1." in elsewhere(lambda: move(REASON))
    assert queues() == ["celery", "media"]


@pytest.mark.parametrize(
    ("arguments", "chosen", "error"),
    [
        ([], {"new": "meida"}, "No worker reads the queue 'meida'. .* Workers read: media."),
        ([], {"old": "media"}, "two different queues"),
        ([], {"old": ""}, "two different queues"),
        ([], {"old": "mail"}, "No such call is waiting in the queue 'mail'"),
        (["ehco"], {}, "No such call is waiting"),
        (["--by=nobody"], {}, "There is no user"),
    ],
)
def test_a_mistake_moves_nothing(echo, arguments, chosen, error):
    echo.delay()
    with pytest.raises(CommandError, match=error):
        move(*arguments, REASON, **chosen)
    assert (queues(), AuditEntry.objects.count()) == (["celery"], 0)


def test_a_call_leaves_the_pause_of_its_old_queue_behind(app, echo):
    call_command("sekali", "tasks", "pause", "--queue=celery", REASON, stdout=StringIO())
    echo.delay()
    testing.drain()
    assert dispatched(app) == []
    move(REASON)
    assert len(dispatched(app)) == 1


def test_a_moved_link_keeps_its_chain_and_retries_in_the_new_queue(app, echo):
    errors = [ConnectionError()]

    def track():
        if errors:
            raise errors.pop()

    first = tasks.declare(app, track, name="track", sekali={"rerun_lost": True})
    (first.s() | echo.s()).delay()
    move(REASON)
    testing.drain(skip_waits=True)
    assert (errors, queues()) == ([], ["media", "celery"])
    assert set(Operation.objects.values_list("state", flat=True)) == {"done"}
