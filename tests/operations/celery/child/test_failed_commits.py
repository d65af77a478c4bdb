"""An atomic task whose transaction fails outside its function, or that fails after its commit."""

import psycopg
import pytest
from django.contrib.auth.models import Group
from django.db import OperationalError, transaction

from operations.models import DeadLetter, Operation
from operations.operators.dead_letters import finished
from operations.store.ended import dead_letters
from tests.lab.durable.worker_child import (
    RETRYING,
    attempts,
    child,
    lose_session,
    outcomes,
    rows,
    run,
)
from tests.lab.staff import chief, staff
from tests.operations.operators.dead_letters.command_line import command
from tests.operations.operators.dead_letters.pages import LETTERS, read

pytestmark = pytest.mark.slow

__all__ = ["chief", "child", "staff"]


def break_foreign_key():
    """Django defers the check of a foreign key until the commit."""
    Group.permissions.through.objects.create(group_id=0, permission_id=0)


@pytest.mark.parametrize(
    ("fault", "is_listed"),
    [
        (break_foreign_key, True),
        (break_foreign_key, False),
        (lose_session, True),
    ],
)
def test_autoretry_for_covers_the_commit(child, fault, is_listed):
    run(child, fault, **RETRYING if is_listed else {"autoretry_for": (KeyError,)})
    assert outcomes() == (["retry", "done"] if is_listed else ["dead"])
    assert rows() == is_listed


def test_the_limit_of_retries_holds(child):
    assert len(run(child, break_foreign_key, times=9, **RETRYING)) == 3
    assert attempts()[-1] == ("dead", "IntegrityError")
    assert finished.described(DeadLetter.objects.get()) == ""
    assert "had committed" not in command("discard", "--all", "--dry-run", "--reason=test")


@pytest.mark.parametrize("has_hook", [False, True])
def test_a_commit_that_has_lost_its_response_is_not_repeated(child, monkeypatch, has_hook):
    """A retry would skip the hook, so an operator must see that call."""
    commit = psycopg.Connection.commit

    def lose_response(session):
        commit(session)
        monkeypatch.setattr(psycopg.Connection, "commit", commit)
        session.close()
        raise psycopg.OperationalError("the connection is lost")

    def fault():
        monkeypatch.setattr(psycopg.Connection, "commit", lose_response)
        if has_hook:
            transaction.on_commit(print)

    assert len(run(child, fault, **RETRYING)) == rows() == 1
    assert outcomes() == (["dead"] if has_hook else ["retry", "done"])
    if has_hook:
        assert "hooks may not have run" in finished.described(DeadLetter.objects.get())


@pytest.mark.parametrize("fault", [break_foreign_key, lose_session])
def test_a_task_with_a_hook_is_retried_if_its_rollback_is_certain(child, fault):
    run(child, lambda: transaction.on_commit(print) or fault(), **RETRYING)
    assert (outcomes(), rows()) == (["retry", "done"], 1)


def test_an_error_of_a_hook_leaves_a_letter_that_says_what_has_committed(child, chief):
    def fail():
        raise OperationalError

    runs = run(child, lambda: transaction.on_commit(fail), **RETRYING)
    letter = DeadLetter.objects.get()
    for text in (
        command("show", letter.pk),
        command("discard", letter.pk, "--dry-run", "--reason=test"),
        read(chief, f"{LETTERS}{letter.pk}/change/"),
        read(chief, f"{LETTERS}decide/?action=discard&id={letter.pk}"),
    ):
        assert "transaction had committed" in text
        assert "had finished" not in text  # for that, the runbook advises a discard
    assert dead_letters.replay(letter.pk, by=None, reason="It only completes the call.")
    child.work()
    assert (Operation.objects.get().state, len(runs), rows()) == ("done", 1, 1)
