import pytest
from django.test import override_settings

from tests.lab.durable.applications import _own_applications, durable_app  # noqa: F401
from tests.lab.idempotent_site import IdempotentSite
from tests.lab.jobs import jobs  # noqa: F401
from tests.lab.staff import (
    chief,  # noqa: F401
    staff,  # noqa: F401
)


class SiteBesideAdmin(IdempotentSite):
    """Its URLs apply only to the requests that it sends, so the admin keeps its own."""

    def send(self, *args, **options):
        with override_settings(ROOT_URLCONF=self, MIDDLEWARE=[]):
            return super().send(*args, **options)


@pytest.fixture
def site(database, settings):
    settings.TIME_ZONE = "UTC"
    return SiteBesideAdmin()
