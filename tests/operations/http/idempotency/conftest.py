import pytest
from django.db import connection

from tests.lab.durable.applications import _own_applications, durable_app  # noqa: F401
from tests.lab.idempotent_site import site
from tests.lab.jobs import jobs  # noqa: F401
from tests.operations.http.idempotency.browser import MIDDLEWARE, Browser

__all__ = ["site"]


@pytest.fixture
def atomic_requests(site, monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)


@pytest.fixture(params=["autocommit", "atomic_requests"])
def either_mode(request):
    if request.param == "atomic_requests":
        request.getfixturevalue("atomic_requests")


@pytest.fixture
def browser(site, settings):
    settings.MIDDLEWARE = MIDDLEWARE
    return Browser(site)
