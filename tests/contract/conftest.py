import pytest

from locks.leases.backends.selection import backend_for
from operations.celery import make_durable
from tests.contract.jobs import Operations, Tasks, act_as_child
from tests.contract.project import RedeployableProject
from tests.contract.site import SubmitViewSite
from tests.operations.celery.tasks.conftest import _own_applications, durable_app  # noqa: F401


@pytest.fixture
def site(database, cache_server, settings):
    """Serves a job through a ``SubmitView``."""
    settings.ROOT_URLCONF = SubmitViewSite()
    return settings.ROOT_URLCONF


@pytest.fixture(params=["operation", "task"])
def jobs(request, database, broker, locks, cache_server, monkeypatch):
    """Declares and runs jobs of one kind, with real commits and real servers."""
    if request.param == "task":
        act_as_child(monkeypatch)
        app = request.getfixturevalue("durable_app")
        make_durable(app, rerun_lost=True)  # as operations do
        return Tasks(app)
    return Operations()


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
