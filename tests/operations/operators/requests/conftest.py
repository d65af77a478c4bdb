import pytest
from django.test import override_settings

from tests.contract.conftest import _own_applications, durable_app, jobs  # noqa: F401
from tests.operations.admin.conftest import chief, staff  # noqa: F401
from tests.operations.http.idempotency.site import IdempotentSite


class SiteBesideAdmin(IdempotentSite):
    """Its URLs apply only to the requests that it sends, so the admin keeps its own."""

    def send(self, *args, **options):
        with override_settings(ROOT_URLCONF=self, MIDDLEWARE=[]):
            return super().send(*args, **options)


@pytest.fixture
def site(database, settings):
    settings.TIME_ZONE = "UTC"
    return SiteBesideAdmin()
