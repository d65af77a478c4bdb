"""What a project could do with its database before the install still works."""

import pytest
from django.contrib.auth.models import User
from django.contrib.sessions.models import Session
from django.core.management import call_command
from django.db import ProgrammingError, connection, transaction

from operations import testing
from operations.models import AuditEntry, DeadLetter, IdempotencyRecord, Operation
from operations.operators.dead_letters import review
from operations.store.controls import audit
from operations.store.housekeeping.prune import prune
from tests.lab.accepting import operator, owner
from tests.operations.store.strict_kind import SPLIT, accept_one, kill, letter_of

pytestmark = pytest.mark.slow


def test_deleting_users_keeps_the_audit_trail_and_the_compensation(db):
    id = accept_one(SPLIT)
    kill(id, SPLIT)
    Operation.objects.update(effects_began=True)
    assert review.discard(letter_of(id), by=operator("ana"), reason="no") == "discarding"
    for user in User.objects.all():
        user.delete()
    connection.check_constraints()
    assert list(AuditEntry.objects.values_list("author", "author_name")) == [(None, "ana")]
    assert not IdempotencyRecord.objects.exists()
    testing.drain()
    assert Operation.objects.get(pk=id).state == "cancelled"
    assert DeadLetter.objects.get().state == "discarded"


@pytest.mark.parametrize(
    "change",
    [
        "TRUNCATE operations_auditentry",
        "DELETE FROM operations_auditentry",
        "UPDATE operations_auditentry SET author_id = NULL, author_name = 'bo'",
        "UPDATE operations_auditentry SET author_id = author_id + 1",
    ],
)
def test_the_audit_log_refuses_other_changes(db, change):
    audit.record(operator(), "test", "x", reason="r")
    connection.check_constraints()
    with pytest.raises(ProgrammingError, match="only grows"), transaction.atomic():
        connection.cursor().execute(change)


def test_a_flush_empties_the_audit_log_too(database):
    audit.record(operator(), "test", "x", reason="r")
    call_command("flush", interactive=False, inhibit_post_migrate=True)
    assert not AuditEntry.objects.exists()


def test_a_user_with_operations_can_be_deleted_in_the_admin(admin_client):
    accept_one()
    response = admin_client.post(f"/admin/auth/user/{owner()}/delete/", {"post": "yes"})
    assert response.status_code == 302
    assert Operation.objects.get().owner is None


def test_pruning_leaves_the_tables_of_the_project_alone(database, monkeypatch):
    monkeypatch.setattr("operations.store.housekeeping.prune.further", set())  # without the shop's
    Session.objects.create(session_key="old", expire_date="2020-01-01T00:00:00Z")
    prune()
    assert Session.objects.exists()
