"""Each page's "Verify" fails while its fault is present, and passes after the page's remedy.

A drill also goes through the state in which a more obvious check would pass too early.
"""

import json
import re

import pytest

from operations.models import DeadLetter, Node, Operation, ReplayRun
from tests.docs.runbook import section, verify_blocks
from tests.incidents.drills.site import age_calls, query, wait_for_calls
from tests.lab.waiting import wait_until

pytestmark = [pytest.mark.release, pytest.mark.new_database]

#: More than a page, a sample or one batch of the dispatcher holds.
MANY = 1_200


def command(page, heading, start):
    """The first command of a section that begins like this, in a block or in a sentence."""
    pattern = rf"(?m)(?:^|`)(manage\.py {start}.*?)(?:$|`)"
    return re.search(pattern, section(page, heading))[1]


def call_many(site, task, number=MANY, options=""):
    site.do(f"for number in range({number}): {task}.apply_async([number], {options})")


def problems(site, page):
    """The names of the checks that the page's ``doctor`` reports."""
    done = site.attempt(command(page, "Verify", "doctor"))
    found = set(re.findall(r"(?m)^PROBLEM  (.*?):", done.stdout))
    assert done.returncode == bool(found), done.stdout + done.stderr
    return found


def listed(site, page, task):
    """The task's entry in the page's ``sekali tasks list``."""
    kinds = json.loads(site.type(f"{command(page, 'Verify', 'sekali tasks list')} --json"))
    return next(each for each in kinds if each["kind"] == f"celery:shop.tasks.{task}")


def rows(site, line, task=""):
    return json.loads(site.type(f"{line} --json", TASK=f"shop.tasks.{task}"))


def succeeds_again(site, task):
    (commands,) = verify_blocks("bad-deploy.md", "sh")
    return not any(rows(site, line, task) for line in commands.splitlines())


@pytest.mark.verifies("backlog.md")
def test_a_backlog_behind_a_forgotten_limit(site):
    kind = {"TASK": "shop.tasks.mail"}
    site.type("manage.py sekali tasks limit TASK --rate 0.1 --reason backlog", **kind)
    call_many(site, "mail")
    age_calls(30)
    site.worker()
    wait_until(site.effects)
    wait_until(lambda: site.attempt("manage.py doctor").returncode == 0)
    assert listed(site, "backlog.md", "mail")["oldest"] >= 30 * 60

    site.type(command("backlog.md", "Act", "sekali tasks limit TASK --rate none"), **kind)
    wait_for_calls(MANY, state="done")
    assert not listed(site, "backlog.md", "mail")["oldest"]


@pytest.mark.verifies("no-worker.md")
def test_a_queue_without_a_worker(site):
    site.worker()
    reader = site.worker("-P threads -Q reports")
    wait_until(lambda: Node.objects.filter(queues=["reports"]))
    reader.kill()
    call_many(site, "mail", options="queue='reports'")
    assert listed(site, "no-worker.md", "mail")["pending"] == MANY
    wait_until(lambda: "unserved queues" in problems(site, "no-worker.md"))
    assert listed(site, "no-worker.md", "mail")["pending"] == MANY

    site.worker("-P threads -Q reports")
    wait_until(lambda: not problems(site, "no-worker.md"))
    wait_until(lambda: listed(site, "no-worker.md", "mail")["pending"] < MANY)


@pytest.mark.verifies("bad-deploy.md")
def test_a_deploy_whose_errors_a_pause_hides(site):
    kind = {"TASK": "shop.tasks.charge"}
    site.switch("bad-deploy", on=True)
    site.worker()
    call_many(site, "charge", 200)
    wait_for_calls(200, state="dead")
    assert not succeeds_again(site, "charge")
    site.type(command("bad-deploy.md", "Act", "sekali tasks pause"), **kind)
    call_many(site, "charge", 200)
    query("UPDATE operations_deadletter SET created_at = created_at - interval '6 minutes'")
    assert DeadLetter.objects.count() == 200
    assert not succeeds_again(site, "charge")

    site.switch("bad-deploy", on=False)
    site.type(command("bad-deploy.md", "Act", "sekali tasks resume"), **kind)
    wait_for_calls(200, state="done")
    assert succeeds_again(site, "charge")


@pytest.mark.verifies("retry-storm.md")
def test_a_service_that_is_down_while_the_retries_wait(site):
    assert "(bad-deploy.md#verify)" in section("retry-storm.md", "Verify")
    retrying = command("retry-storm.md", "What to look at", "sekali calls list")
    site.switch("courier-down", on=True)
    site.worker()
    call_many(site, "ship", 200)
    wait_for_calls(200, state="pending", attempts=1)
    assert rows(site, retrying, "ship")[0]["error"]
    assert not succeeds_again(site, "ship")

    site.switch("courier-down", on=False)
    query("UPDATE operations_operation SET not_before = now(), due_at = now()")
    wait_for_calls(200, state="done")
    assert succeeds_again(site, "ship")


def test_a_resource_may_have_the_name_of_its_lease(site):
    site.worker()
    site.do("for _ in range(20): post_entry.delay(7)")
    wait_for_calls(20, state="done", attempts=1)
    site.do("close_account.delay(7, reentrant=True); close_account.delay(7, reentrant=False)")
    wait_for_calls(21, state="done", attempts=1)
    wait_until(DeadLetter.objects.filter(error_type="LeaseHeld").exists)


@pytest.mark.verifies("dead-letters.md")
def test_a_replay_before_the_cause_is_gone(site):
    def replay():
        start = "sekali dead-letters replay --task TASK --reason"
        site.type(command("dead-letters.md", "Act", start), TASK="shop.tasks.charge")
        return ReplayRun.objects.latest("pk")

    def is_verified(run):
        shown = site.type(
            command("dead-letters.md", "Verify", "sekali bulk-actions"), RUN=str(run.pk)
        )
        return "\tdone\t" in shown and ", 0 dead again" in shown

    site.switch("bad-deploy", on=True)
    worker = site.worker()
    call_many(site, "charge", 200)
    wait_for_calls(200, state="dead")
    assert worker.terminate() == 0
    run = replay()
    assert not is_verified(run)  # although none is dead again yet
    site.worker()
    wait_until(lambda: ReplayRun.objects.filter(state="paused"))
    assert not is_verified(run)

    site.switch("bad-deploy", on=False)
    run = replay()
    wait_until(lambda: is_verified(run))
    assert sorted(site.effects()) == sorted(f"charge {number}" for number in range(200))
    assert "KeyError" not in site.type("manage.py sekali dead-letters causes")


@pytest.mark.verifies("drift.md")
def test_a_drift_that_is_replayed_without_a_correction(site):
    open_drifts = command("drift.md", "What to look at", "sekali dead-letters list")

    def replay():
        (letter,) = rows(site, open_drifts)
        site.type(f"manage.py sekali dead-letters replay {letter['id']} --reason Corrected")

    site.add_operations()
    site.env["SEKALI_BROKER_URL"] = site.env["SEKALI_LOCKS_URL"]
    site.switch("label-cancelled", on=True)
    site.do("from shop.operations import report; report('order 7')")
    site.switch("stall", on=True)
    site.sekali_worker()
    replay()
    wait_for_calls(1, kind="shop.compare", state="running")
    assert not rows(site, open_drifts)  # which is why the page waits for the recheck
    site.switch("stall", on=False)
    wait_for_calls(1, kind="shop.compare", state="done")
    assert rows(site, open_drifts)

    site.switch("label-cancelled", on=False)
    replay()
    wait_for_calls(2, kind="shop.compare", state="done")
    assert not rows(site, open_drifts)


@pytest.mark.verifies("outage.md")
@pytest.mark.parametrize("server", ["postgres", "broker", "locks"])
def test_a_server_that_is_down(site, server, request):
    site.worker()
    call_many(site, "mail", options="countdown=3600")
    wait_until(lambda: not problems(site, "outage.md"))
    request.getfixturevalue(server).kill()
    assert problems(site, "outage.md")

    request.getfixturevalue(server).start()
    wait_until(lambda: not problems(site, "outage.md"))


def test_a_view_of_the_project_responds_with_500_without_the_database(site, postgres):
    site.project.append("mysite/settings.py", "ROOT_URLCONF = 'mysite.urls'")
    site.project.append("mysite/urls.py", _URLS)
    postgres.kill()
    assert site.project.run("-c", _POSTS).split() == ["500", "500"]


_URLS = """
from django.contrib.auth.models import Group
from django.http import HttpResponse
from django.urls import path
from operations.api import idempotent
from rest_framework.decorators import api_view

def count(request):
    return HttpResponse(Group.objects.count())

keyed = idempotent(atomic=True)(api_view(["POST"])(count))
urlpatterns = [path("plain", count), path("keyed", keyed)]
"""
_POSTS = """
import django, django.test, uuid
django.setup()
client = django.test.Client(raise_request_exception=False, HTTP_HOST="127.0.0.1")
for path in ("/plain", "/keyed"):
    key = {"Idempotency-Key": str(uuid.uuid4())}
    print(client.post(path, {}, "application/json", headers=key).status_code)
"""


@pytest.mark.verifies("restore.md")
@pytest.mark.verifies("deployments.md")
def test_a_dump_that_is_restored_under_another_name(site, postgres, broker, tmp_path):
    call_many(site, "mail")
    dump = tmp_path / "dump"
    postgres.run("pg_dump", site.env["PGDATABASE"], "--format=custom", "--file", dump)
    postgres.create("restored")
    postgres.run("pg_restore", "restored", dump)
    broker.flush()
    site.env["PGDATABASE"] = "restored"
    site.worker()
    wait_until(lambda: problems(site, "restore.md") == {"deployments"})
    assert problems(site, "deployments.md") == {"deployments"}
    assert not site.effects()

    site.type('manage.py sekali calls adopt --reason "Restored"')
    wait_until(lambda: len(site.effects()) == MANY)
    assert not problems(site, "restore.md")
    assert not Operation.objects.filter(state="done")  # the original is as it was
