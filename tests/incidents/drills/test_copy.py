"""Production's database is copied to staging, where workers start."""

import pytest

from tests.docs.runbook import code_in, section
from tests.incidents.drills.site import query, wait_for_calls
from tests.lab.waiting import wait_until

pytestmark = [pytest.mark.release, pytest.mark.new_database]

(NEUTRALIZE,) = code_in(section("deployments.md", "Copy the database"), "shell")
PREVIEW = NEUTRALIZE.partition(" --reason")[0]

_WORK = """
from datetime import timedelta
from celery import chord
from shop.operations import *
remind.using(run_after=timedelta(hours=1)).enqueue(1)
remind.schedule("weekly", every=timedelta(days=7), arguments={"number": 2})
mail.apply_async([3], countdown=3600, link_error=mail.si("failure"))
chord([mail.s(4), mail.s(5).set(countdown=3600)], mail.s()).delay()
pay.enqueue(6)
charge.delay(7)
export.delay(8)
"""
#: The copy is a week old, so everything in it is due and no process of the original is alive.
_A_WEEK_LATER = """
UPDATE operations_operation SET not_before = now(), due_at = now()
WHERE state = 'running' OR state = 'pending' AND waiting IS NULL;
UPDATE operations_operation SET created_at = created_at - interval '7 days';
UPDATE operations_storedschedule SET next_at = now(), due_at = now();
UPDATE operations_schedule SET next_at = now();
UPDATE operations_node SET seen_at = now() - interval '7 days';
DELETE FROM operations_heartbeat
"""


@pytest.fixture
def copy(site, broker, locks):
    """The site on staging, with each sort of unfinished work of production in its database."""
    site.add_operations()
    site.env |= {"SEKALI_DEPLOYMENT": "production", "SEKALI_BROKER_URL": locks.url}
    site.switch("bad-deploy", on=True)
    site.switch("stall", on=True)
    workers = site.worker(), site.sekali_worker()
    site.do(_WORK)
    wait_until(lambda: sorted(site.effects()) == ["export 8", "mail 4", "pay 6"])
    wait_for_calls(1, state="dead")
    wait_for_calls(1, waiting__isnull=False)
    for worker in workers:
        worker.kill()
    site.type("manage.py sekali dead-letters replay --task shop.tasks.charge --reason Fixed")
    query(_A_WEEK_LATER)
    for server in (broker, locks):
        server.flush()
    for name in ("bad-deploy", "stall", "effects"):
        site.switch(name, on=False)
    site.env["SEKALI_DEPLOYMENT"] = "staging"
    return site


def counts(site):
    lines = site.type(PREVIEW, DEPLOYMENT="staging").splitlines()[:-1]
    return [int(line.rpartition(" ")[2].rstrip(".")) for line in lines]


def start_staging(site):
    """Return when both workers have run a delayed call, for which a dispatcher makes a round."""
    site.worker()
    site.sekali_worker()
    site.do("""
from datetime import timedelta
from shop.operations import remind
mail.apply_async(["new"], countdown=3)
remind.using(run_after=timedelta(seconds=3)).enqueue(0)
""")
    wait_until(lambda: {"mail new", "remind 0"} <= set(site.effects()))


def test_another_name_and_cancelling_do_not_make_a_copy_harmless(copy):
    copy.type("manage.py sekali calls bulk-cancel '*' --operations --reason Copy")
    start_staging(copy)
    wait_until(lambda: {"remind 2", "bill"} <= set(copy.effects()))
    assert "refund" not in copy.effects()  # the compensation belongs to production
    del copy.env["SEKALI_DEPLOYMENT"]
    copy.sekali_worker()
    wait_until(lambda: "refund" in copy.effects())


@pytest.mark.verifies("deployments.md")
@pytest.mark.parametrize("owner", ["'production'", "NULL", "'staging'"])
def test_a_neutralized_copy_does_only_new_work(copy, owner):
    """Early releases have stored calls without a deployment, and a name can be copied too."""
    for table in ("operation", "chord"):
        query(f"UPDATE operations_{table} SET deployment = {owner} WHERE deployment IS NOT NULL")
    assert counts(copy) == counts(copy) == [6, 1, 1, 2]
    copy.type(NEUTRALIZE, DEPLOYMENT="staging")
    assert counts(copy) == [0, 0, 0, 0]
    start_staging(copy)
    wait_for_calls(0, finished_at=None)
    assert sorted(copy.effects()) == ["mail new", "remind 0"]
