"""Addresses of sentinels."""

import pytest
from django.conf import LazySettings

from locks import Lease
from locks.sentinel import client_for
from tests.lab.sentinels import Sentinels
from tests.lab.services import Lab

pytestmark = pytest.mark.slow


@pytest.mark.new_database
def test_a_lease_is_at_the_master(lab: Lab, database: str, settings: LazySettings) -> None:
    """Also when the first sentinel does not run."""
    with Sentinels(lab) as sentinels:
        sentinels.sentinels[0].kill()
        settings.SEKALI_LOCKS_URL = sentinels.url(1)
        with Lease("report", ttl=60), sentinels.master(1) as master:
            assert master.keys("*report*")
        with client_for(sentinels.url(2)) as client, sentinels.master(2) as master:
            client.set("name", "value")
            assert master.get("name") == b"value"
