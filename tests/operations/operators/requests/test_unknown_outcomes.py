"""Requests without a transaction that did not succeed: who reports them, and how they end."""

import json
import re
import shlex
import uuid
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from io import StringIO
from threading import Event

import pytest
from django.contrib.auth.models import Group
from django.core.management import CommandError, call_command
from django.db import connection, transaction
from django.db.models import F
from rest_framework.response import Response

from operations.admin.audit_text import sentence
from operations.management.commands import doctor
from operations.models import AuditEntry, Requests
from operations.observability import metrics
from operations.operators.diagnostics.doctor import examination, examine, work
from operations.operators.diagnostics.exporter.fleet_metrics import late_work
from operations.operators.erasure import personal_data
from operations.store.housekeeping import prune
from tests.docs.runbook import PAGES, verify_blocks
from tests.lab.idempotent_site import closing, code_of, create, elsewhere
from tests.lab.waiting import PATIENCE, wait_until
from tests.operations.operators.dead_letters.pages import read
from tests.operations.operators.erasure import erasing
from tests.operations.operators.requests.rows import (
    REQUESTS,
    failed,
    keys,
    many,
    reports,
    run,
    stored,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]
OVERVIEW = "/admin/operations/overview/"


def findings(check):
    return dict(examine([check]))[check]


def metric():
    (value,) = (each.value for each in late_work() if each.metric == metrics.UNKNOWN_OUTCOMES)
    return value


def form_of(client, row, name):
    """Open the page of a decision, and return its address and what it would send."""
    address = f"{REQUESTS}{row.public_id}/{name}/"
    assert 'name="reason"' in read(client, address)
    return address, {"reason": "Asked the bank"}


@pytest.mark.quick
def test_an_outcome_is_unknown_after_a_failure_or_15_minutes_without_a_status(locks):
    assert (metric(), findings("unknown outcomes")) == (0, [])
    failed("failed")
    failed("lost", status=None, minutes=16)
    failed("running", status=None, minutes=14)
    failed("succeeded", status=201, minutes=20)
    run("checked", failed("checked", minutes=30).public_id, "--reason=test")
    assert (keys("unknown"), metric()) == (["failed", "lost"], 2)
    states = [each["state"] for each in reports("find", "/act")]
    assert states == ["unknown", "no_status", "unknown", "succeeded", "checked"]
    (finding,) = findings("unknown outcomes")
    assert finding.problem == "2 requests have an unknown outcome. The oldest began 16 min ago."


def test_doctor_gives_advice_and_keeps_its_exit_code(monkeypatch):
    checks = ["unknown outcomes", "stored responses"]
    monkeypatch.setattr(doctor, "examine", lambda: examination.examine(checks))
    failed("k", minutes=10 * 24 * 60)
    call_command("doctor", stdout=(text := StringIO()))
    assert re.findall(r"(?m)^advice +([^:]+)", text.getvalue()) == checks
    call_command("doctor", "--json", stdout=(out := StringIO()))
    report = json.loads(out.getvalue())
    assert [[each["advice"] for each in report[name]] for name in checks] == [[True], []]


def test_doctor_reports_responses_that_expired_a_day_ago_until_they_are_pruned(locks):
    stored("k", minutes=(3 * 24 + 23) * 60)
    assert findings("stored responses") == []
    Requests.objects.update(expires_at=F("expires_at") - timedelta(hours=2))
    assert "expired 25 h ago" in findings("stored responses")[0].problem
    prune.prune()
    assert (findings("stored responses"), keys("find", "k")) == ([], [])


@pytest.mark.quick
@pytest.mark.verifies("requests.md")
def test_the_runbook_frees_one_key_and_checks_another_and_only_then_verifies(site):
    runs = []

    def withdraw(request):
        runs.append(request.headers["Idempotency-Key"])
        return Response(status=502 if len(runs) <= 2 else 201)

    def verify():
        (command,) = verify_blocks("requests.md", "sh")
        return run(*shlex.split(command)[3:])[0]

    site.serve(withdraw, atomic=False)
    for key in ("free", "checked"):
        site.send(key=key)
    Requests.objects.update(expires_at=F("expires_at") - timedelta(days=1))
    many(5_000)
    ids = {each["key"]: each["id"] for each in reports("unknown")}
    for command in re.findall(r"`manage.py sekali requests (.* ID .*?)`", PAGES["requests.md"]):
        id = ids[command.split()[0]]
        assert id in verify()
        run(*shlex.split(command.replace("ID", id)))
    assert verify() == ""
    assert site.send(key="free").status_code == 201
    assert code_of(site.send(key="checked")) == (409, "outcome_unknown")
    assert runs == ["free", "checked", "free"]
    freed, checked = AuditEntry.objects.order_by("pk")
    assert sentence(freed).endswith(f" freed request {ids['free']}.")
    assert sentence(checked).endswith(f" marked request {ids['checked']} as checked.")
    assert (freed.reason, freed.before["status"]) == ("The bank has no such payment", 502)


def test_doctor_names_the_session_of_a_request_in_its_transaction(site, monkeypatch):
    sessions, may_end = [], Event()

    def hang(request):
        sessions.append(connection.connection.info.backend_pid)
        may_end.wait(PATIENCE)
        return create(request)

    def found():
        problems = " ".join(each.problem for each in work.check_old_transactions())
        return [int(pid) for pid in re.findall(r"transaction of session (\d+)", problems)]

    monkeypatch.setattr(work, "OLD_TRANSACTION", 0)
    site.serve(hang)
    with ThreadPoolExecutor(1) as pool:
        response = pool.submit(closing, site.send)
        try:
            wait_until(lambda: sessions)
            assert (found(), keys("find", "1")) == (sessions, [])
        finally:
            may_end.set()
        assert response.result().status_code == 201
    assert (found(), keys("find", "1")) == ([], ["1"])


@pytest.mark.parametrize("name", ["free", "checked"])
def test_a_decision_needs_an_unknown_outcome_and_a_reason(name):
    running, unknown = failed("running", status=None, minutes=14), failed("unknown")
    for arguments, error in [
        ([stored("done").public_id, "--force", "--reason=test"], "responded with status 201"),
        ([running.public_id, "--reason=test"], "still be running.*--force"),
        ([uuid.uuid4(), "--reason=test"], "no request with this id"),
        (["unknown", "--reason=test"], "invalid UUID"),
        ([unknown.public_id, "--reason= "], "Give a --reason"),
        ([unknown.public_id, "--reason=\x00"], "Give a --reason"),
        ([unknown.public_id, "--reason=test", "--by=nobody"], "no user"),
    ]:
        with pytest.raises(CommandError, match=error):
            run(name, *arguments)
    assert (Requests.objects.filter(checked_at=None).count(), AuditEntry.objects.count()) == (3, 0)
    assert reports(name, running.public_id, "--force", "--reason=test") == {
        "id": str(running.public_id)
    }
    assert not Requests.objects.filter(key="running", checked_at=None).exists()


def test_a_checked_request_is_freed_only_with_force():
    id = failed("k").public_id
    run("checked", id, "--reason=test")
    with pytest.raises(CommandError, match="already"):
        run("checked", id, "--force", "--reason=test")
    with pytest.raises(CommandError, match=r"marked it as checked.*--force"):
        run("free", id, "--reason=test")
    run("free", id, "--force", "--reason=test")
    assert not Requests.objects.exists()


def test_a_decision_does_not_wait_for_a_transaction_that_holds_the_request():
    id = failed("k", status=None, minutes=20).public_id
    with transaction.atomic():
        Requests.objects.update(calls=[])
        with pytest.raises(CommandError, match="Another transaction holds"):
            elsewhere(lambda: run("free", id, "--reason=test"))
    assert keys("unknown") == ["k"]


def test_erasing_a_user_leaves_nothing_of_a_checked_request(site):
    row = failed("her-key", owner=str(site.user.pk), path="/her-path", scope="her-scope")
    run("checked", row.public_id, "--reason=test")
    personal_data.erase(site.user.pk)
    assert not Requests.objects.exists()
    assert "her-" not in str(list(AuditEntry.objects.values()))


@pytest.mark.parametrize("name", ["free", "checked"])
def test_an_id_does_not_name_a_later_request_with_the_same_key(site, name):
    site.serve(lambda _: Response(status=502), atomic=False)
    site.send()
    (first,) = reports("unknown")
    run("free", first["id"], "--reason=test")
    site.send()
    with pytest.raises(CommandError, match="no request with this id"):
        run(name, first["id"], "--reason=test")
    (later,) = reports("unknown")
    assert (reports("find", first["id"]), reports("find", later["id"])) == ([], [later])


@pytest.mark.parametrize("text", [[], ["--text=her-key"]])
def test_erasing_a_user_leaves_and_names_the_keys_of_open_requests(site, text):
    def erase(*options):
        return erasing.erase(site.user.username, *text, *options)

    site.serve(lambda _: Response(status=502), atomic=False)
    site.send(key="her-key")
    hers = {"owner": str(site.user.pk), "path": "/her-path", "scope": "her-scope"}
    failed("running", status=None, **hers)
    stored("of 0.10.0", status=None, method=None, **hers)
    stored("success", non_atomic=True, **hers)
    left = [row.public_id for row in Requests.objects.exclude(key="success")]
    assert "0 calls, 1 request," in erase("--dry-run")
    said = erase()
    assert all(f"  request {id}\n" in said for id in left)
    assert ("keys that still prevent a repeat" in said) == bool(text)
    assert {row.public_id for row in Requests.objects.all()} == set(left)
    assert "her-" not in str(list(Requests.objects.values("path", "scope")))
    assert code_of(site.send(key="her-key")) == (409, "outcome_unknown")
    assert keys("unknown") == ["her-key"]

    for id in left:
        run("checked", id, "--force", "--reason=test")
    assert "Left" not in erase()
    assert not Requests.objects.exists()


def test_the_overview_leads_an_operator_to_both_decisions(staff, locks, broker):
    operator = staff("view_operation", "view_auditentry", "settle_request")
    first, second = failed("first"), failed("second", status=None, minutes=20)
    stored("success")
    link = re.search(r'href="([^"]+)">2 requests have an unknown', read(operator, OVERVIEW))[1]
    listed = operator.get(OVERVIEW.removesuffix("overview/") + link[3:], follow=True).text
    assert re.findall(r'field-its_key">([^<]*)', listed) == ["first", "second"]
    for row, name, answer in (
        (first, "free", "key is free"),
        (second, "checked", "Asked the bank"),
    ):
        address, values = form_of(operator, row, name)
        assert address in read(operator, f"{REQUESTS}{row.public_id}/change/")
        assert "is required" in operator.post(address, values | {"reason": ""}).text
        assert answer in operator.post(address, values, follow=True).text
    assert "unknown outcome" not in read(operator, OVERVIEW)
    assert (keys("find", "first"), reports("find", "second")[0]["state"]) == ([], "checked")
    entries = AuditEntry.objects.exclude(author=None).order_by("pk")
    assert [entry.action for entry in entries] == ["request.free", "request.check"]
    assert f"{REQUESTS}{second.public_id}/change/" in read(
        operator, "/admin/operations/auditentry/"
    )


def test_a_viewer_cannot_decide(staff):
    viewer, row = staff("view_operation"), failed("k")
    for name in ("free", "checked"):
        address = f"{REQUESTS}{row.public_id}/{name}/"
        assert address not in read(viewer, f"{REQUESTS}{row.public_id}/change/")
        assert viewer.get(address).status_code == 403
        assert viewer.post(address, {"reason": "x"}).status_code == 403
    assert keys("unknown") == ["k"]
    assert ["was not allowed" in sentence(each) for each in AuditEntry.objects.all()] == [True] * 2


def test_of_the_two_groups_only_operators_may_decide():
    groups = Group.objects.filter(permissions__codename="settle_request")
    assert [group.name for group in groups] == ["operator"]


def test_the_admin_asks_before_it_frees_what_may_still_run(chief):
    address, values = form_of(chief, failed("k", status=None), "free")
    assert "may still be running" in chief.post(address, values).text
    assert Requests.objects.exists()
    assert "key is free" in chief.post(address, values | {"force": "on"}, follow=True).text
    assert "no request with this id" in chief.post(address, values, follow=True).text


def test_a_page_that_was_left_open_does_not_free_a_later_request_or_a_success(chief):
    row = failed("k", status=None, minutes=30)
    address, values = form_of(chief, row, "free")
    Requests.objects.update(created_at=row.created_at + timedelta(minutes=5))
    assert "no request with this id" in chief.post(address, values, follow=True).text
    Requests.objects.update(created_at=row.created_at, status=201)
    assert "responded with status 201" in chief.post(address, values, follow=True).text
    assert (Requests.objects.count(), AuditEntry.objects.count()) == (1, 0)
