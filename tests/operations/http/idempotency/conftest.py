import pytest
from django.db import connection

from tests.contract.conftest import _own_applications, durable_app, jobs  # noqa: F401
from tests.operations.http.idempotency.browser import MIDDLEWARE, Browser
from tests.operations.http.idempotency.site import IdempotentSite


@pytest.fixture
def site(database, settings):
    settings.MIDDLEWARE = []
    settings.ALLOWED_HOSTS = ["*"]
    settings.ROOT_URLCONF = IdempotentSite()
    return settings.ROOT_URLCONF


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
