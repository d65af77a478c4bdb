"""Starts, undoes and replays an operation whose handler has steps."""

from uuid_utils.compat import uuid7

from operations import operation
from operations.models import DeadLetter
from operations.store.ended import dead_letters
from tests.operations.running.attempts.running import write


def start(body, **options):
    return operation(f"t.{uuid7()}", **{"atomic": False} | options)(body).enqueue()


def replay():
    assert dead_letters.replay(DeadLetter.objects.get(state="open").pk, by=None)


def undo(claim, _payload):
    claim.step("undo", write, claim, "undone")
