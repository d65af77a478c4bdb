import pytest

from locks.leases.backends.selection import backend_for
from tests.contract.project import RedeployableProject
from tests.lab.durable.applications import _own_applications, durable_app  # noqa: F401
from tests.lab.jobs import act_as_child, jobs
from tests.lab.submit_site import site

__all__ = ["jobs", "site"]


@pytest.fixture(params=["valkey", "postgres"])
def lease_backend(request, settings):
    """The test runs once with each backend of leases. Returns the backend's class."""
    settings.SEKALI_LOCKS_BACKEND = request.param
    return type(backend_for(None))


@pytest.fixture
def project(request, database, broker, locks, cache_server, monkeypatch):
    """Declares and runs Celery tasks whose calls pass through the dispatcher and the broker."""
    act_as_child(monkeypatch)
    return RedeployableProject(request.getfixturevalue("durable_app"))
