"""The forced release of a lease is in the audit log."""

import pytest
from django.db import OperationalError

from locks import Lease
from locks.management.login_name import login_name
from operations.admin.audit_text import sentence
from operations.models import AuditEntry
from operations.store.controls import audit
from tests.locks.command_output import output_of

pytestmark = pytest.mark.usefixtures("db", "locks")


def hold(key="event:7"):
    assert Lease(key, ttl=600, owner="importer").acquire()
    return key


@pytest.mark.parametrize("key", ["event:7", "k" * 250])
def test_the_command_records_a_release_and_nothing_else(key):
    output_of("leases", "--release", key, "--reason", "Nobody holds it")
    assert not AuditEntry.objects.exists()
    output_of("leases", "--release", hold(key), "--reason", "Its host is gone")
    entry = AuditEntry.objects.get()
    assert (entry.reason, entry.before["owner"]) == ("Its host is gone", "importer")
    assert sentence(entry) == (
        f"At the command line, {login_name()} released lease {key[:194]} by force."
    )


def test_the_admin_records_its_user(admin_client, admin_user):
    form = {"key": hold(), "owner": "importer", "reason": "It hangs"}
    admin_client.post("/admin/locks/leaserow/", form)
    assert AuditEntry.objects.get().author == admin_user
    page = admin_client.get("/admin/operations/auditentry/").text
    assert "admin released lease event:7 by force." in page


def test_a_release_without_the_database_says_that_it_has_no_entry(monkeypatch, caplog):
    def fail(*_, **__):
        raise OperationalError("The server is down.")

    monkeypatch.setattr(audit, "record", fail)
    assert output_of("leases", "--release", hold(), "--reason", "Outage").startswith("Released")
    assert "forced_release_not_audited" in caplog.text
