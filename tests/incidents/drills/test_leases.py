"""What the runbook says about leases that are old or lost."""

import pytest

from operations.models import Operation
from tests.docs.runbook import code_in, section, verify_blocks
from tests.incidents.drills.site import query, wait_for_calls
from tests.lab.waiting import wait_until

pytestmark = [pytest.mark.release, pytest.mark.new_database]

_REPORT = """
from django.db import connection
with connection.schema_editor() as editor:
    editor.create_model(Report)
Report.objects.create(pk=1)
"""
_NEXT_HOLDER = """
from locks import Lease
with Lease("report:1", ttl=30, wait=60) as lease:
    fenced_update(Report.objects.all(), lease.fence, body="B")
"""


def lose_the_lease(site, task):
    """Stall a worker between its read and its write, while the next holder writes ``B``."""
    site.do(_REPORT)
    worker = site.worker()
    site.switch("stall", on=True)
    site.do(f"{task}.delay(1, 'A')")
    wait_until(site.effects)
    worker.stop()
    site.do(_NEXT_HOLDER)
    site.switch("stall", on=False)
    worker.cont()
    wait_for_calls(1, state="done")
    return worker


@pytest.mark.parametrize(
    ("task", "body"),
    [("append", "AA"), ("append_atomically", "BA"), ("append_with_fence", "BA")],
)
def test_only_a_plain_task_overwrites_its_successor_and_repeats_its_write(site, task, body):
    lose_the_lease(site, task)
    assert query("SELECT body FROM shop_report") == [{"body": body}]
    (show,) = code_in(section("leases.md", "A lease was lost"), "sh")
    history = site.type(show, CALL=str(Operation.objects.get().pk))
    assert "LeaseLost" in history
    assert "report:1" in history


@pytest.mark.verifies("leases.md")
def test_a_lost_lease_shows_in_the_log_but_not_in_the_list(site):
    assert "`lease_lost`" in section("leases.md", "Verify")
    worker = lose_the_lease(site, "append")
    assert "report:1" not in site.type("manage.py leases")
    assert (logged := worker.output().count("lease_lost"))

    site.do("append.delay(1, 'C')")
    wait_for_calls(2, state="done")
    assert worker.output().count("lease_lost") == logged


@pytest.mark.verifies("leases.md")
def test_a_lease_whose_holder_hangs(site, locks):
    (old_leases,) = verify_blocks("leases.md", "sh")
    (release,) = code_in(section("leases.md", "Act"), "sh")
    with locks.client() as client:  # a shared Redis has far more keys than leases
        client.mset({f"result-{number}": 1 for number in range(300_000)})
    worker = site.worker()
    site.switch("stall", on=True)
    site.do("import_feed.delay(1)")
    wait_until(lambda: "feed:1" in site.type(old_leases, **{"300": "3"}))

    site.type(release, KEY="feed:1")
    assert "feed:1" not in site.type(old_leases, **{"300": "0"})
    wait_until(lambda: "lease_lost" in worker.output())
    wait_for_calls(1, state="running")  # a release does not stop the holder
