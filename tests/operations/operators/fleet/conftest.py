import pytest

from operations.celery.tasks import declaration
from operations.definitions import registry
from tests.lab.durable.applications import _own_applications, durable_app, site

__all__ = ["_own_applications", "durable_app", "site"]


@pytest.fixture(autouse=True)
def _no_dependencies(monkeypatch):
    """A breaker that an earlier test has left open would cause a notification."""
    monkeypatch.setattr("operations.dependencies.dependency._registered", {})


@pytest.fixture
def mail_task(durable_app, database, monkeypatch):
    """The only task of a project that has ``make_durable()`` and no operations."""
    monkeypatch.setattr(registry, "_kinds", {})

    @durable_app.task(name="shop.mail", shared=False)
    def mail(*_):
        pass

    declaration.kind_of(mail)
    return mail
