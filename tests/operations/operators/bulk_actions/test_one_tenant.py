"""An operator acts on the calls of one tenant, and looks for that in the audit log later."""

import pytest

from operations import operation, testing
from operations.models import ReplayRun
from operations.operators.search.filter_remarks import HOW_VALUES_MATCH
from tests.lab.commands import command
from tests.lab.durable import declare
from tests.lab.staff import chief, staff
from tests.operations.admin.call_pages import LIST
from tests.operations.operators.dead_letters.dead import advance
from tests.operations.operators.dead_letters.pages import read

__all__ = ["chief", "staff"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]
AUDIT = "/admin/operations/auditentry/"


@pytest.fixture
def send(durable_app):
    def send(to):
        raise KeyError("total")

    return declare(durable_app, send, name="mail.send")


@pytest.mark.parametrize(
    ("line", "is_mentioned"),
    [
        ("bulk-cancel * --tenant=acme --reason=r", True),
        ("bulk-cancel mail.* --where=to=ada", True),
        ("list", True),
        ("bulk-cancel * --tenant=other", False),
        ("bulk-cancel mail.* --where=to=bo", False),
        ("bulk-cancel mail.send", False),
        ("bulk-cancel * --operations", False),
    ],
)
def test_operations_that_a_pattern_leaves_out_are_mentioned(send, line, is_mentioned):
    @operation("mail.digest")
    def digest(to: str) -> None:
        pass

    send.apply_async(["ada"], scope="acme")
    digest.using(scope="acme").enqueue("ada")
    assert ("Operations match too" in command("sekali", "calls", *line.split())) == is_mentioned


def test_the_audit_log_finds_a_cancellation_by_task_id_and_by_tenant(send, chief):
    cancelled = send.apply_async(["ada"], scope="acme")
    spared = send.apply_async(["bo"], scope="globex")
    command("sekali", "calls", "bulk-cancel", "*", "--tenant=acme", "--reason=r")
    assert "cancelled call" in read(chief, f"{AUDIT}?q={cancelled.id}%09")
    page = read(chief, f"{AUDIT}?q=acme")
    assert "to cancel calls (tasks: " in page
    assert "(tasks: celery." not in page
    for text in (spared.id, "globex"):
        assert "Nothing matches" in read(chief, f"{AUDIT}?q={text}")


def test_the_audit_log_finds_a_replay_by_task_id_and_by_tenant(send, chief):
    dead = send.apply_async(["ada"], scope="acme")
    testing.drain(raise_errors=False)
    command("sekali", "dead-letters", "replay", "--tenant=acme", "--reason=r")
    advance(ReplayRun.objects.get())
    assert "to replay dead letters" in read(chief, f"{AUDIT}?q=acme")
    assert "replayed dead letter" in read(chief, f"{AUDIT}?q={dead.id}")


def test_an_empty_result_says_how_values_are_compared(send, chief):
    send.delay("Grace")
    for query in ("q=grace", "where=to%3DGrace+Bo", "scope=acme+globex"):
        assert HOW_VALUES_MATCH in read(chief, f"{LIST}?{query}")
    assert HOW_VALUES_MATCH not in read(chief, f"{LIST}?q=Grace")
    assert HOW_VALUES_MATCH in command("sekali", "calls", "find", "grace")
    assert "each line" in command(
        "sekali", "calls", "bulk-cancel", "mail.send", "--where=to=Grace\r\nBo"
    )
    assert "each line" not in command(
        "sekali", "calls", "bulk-cancel", "mail.send", "--where=to=Grace\r\n"
    )
