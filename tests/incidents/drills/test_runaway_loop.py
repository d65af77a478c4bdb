"""A loop has filled a queue. Its calls are cancelled, and the queue is freed as the page says."""

import pytest

from tests.docs.runbook import code_in, section
from tests.lab.waiting import wait_until

pytestmark = [pytest.mark.release, pytest.mark.new_database]

(PURGE,) = code_in(section("backlog.md", "Free the queue"), "shell")
LOOPS = 100

_CALLS = f"""
from celery import Celery
from django.conf import settings
for number in range({LOOPS}): mail.delay(number)
charge.delay("stored")
Celery(broker=settings.CELERY_BROKER_URL, set_as_current=False).send_task(charge.name, ["plain"])
"""


@pytest.mark.parametrize("purges", [True, False])
def test_a_purge_loses_only_what_was_not_stored(site, broker, purges):
    site.do(_CALLS)
    site.type("manage.py sekali calls bulk-cancel shop.tasks.mail --reason Runaway")
    with broker.client() as client:
        assert client.llen("celery") == LOOPS + 2
        if purges:
            site.type(f"-m {PURGE} --force", PROJECT="mysite", QUEUE="celery")
            assert client.llen("celery") == 0
    site.worker()
    expected = ["charge stored"] if purges else ["charge plain", "charge stored"]
    wait_until(lambda: sorted(site.effects()) == expected)
