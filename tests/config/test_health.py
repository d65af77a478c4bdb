"""``/healthz`` and ``/readyz``."""

import pytest
from django.db.migrations.recorder import MigrationRecorder

from operations.api import health
from tests.lab.waiting import wait_until
from tests.operations.api.expect import problem

pytestmark = pytest.mark.usefixtures("database", "broker")


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    monkeypatch.setattr(health, "TIMEOUT", 60)


def test_probes_need_no_token_tls_or_known_host(client, settings):
    settings.SECURE_SSL_REDIRECT = True
    probe = {"Host": "pod.invalid"}
    assert client.get("/healthz", headers=probe).json() == {"status": "ok"}
    parts = ("status", "database", "migrations", "broker")
    wait_until(lambda: client.get("/readyz", headers=probe).json() == dict.fromkeys(parts, "ok"))
    wait_until(lambda: client.head("/readyz").status_code == 200)


def test_a_missing_migration_is_reported(client):
    MigrationRecorder.Migration.objects.filter(app="sessions").delete()
    not_ready = problem(client.get("/api/v1/readyz"), 503, "unavailable")
    assert (not_ready["migrations"], not_ready["database"]) == ("1 not applied", "ok")


@pytest.mark.parametrize("part", ["database", "broker"])
@pytest.mark.production_timeouts
def test_a_frozen_server_is_reported_and_the_process_stays_alive(client, lab, monkeypatch, part):
    server = lab.postgres if part == "database" else lab.broker
    server.stop()
    with monkeypatch.context() as patch:
        patch.setattr(health, "TIMEOUT", 0.1)
        for _ in range(2):
            assert part in problem(client.get("/readyz"), 503, "unavailable")["detail"]
            assert client.get("/healthz").status_code == 200
    server.cont()
    wait_until(lambda: client.get("/readyz").status_code == 200)
