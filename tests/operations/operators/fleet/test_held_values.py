"""Operators see and release the held values of a dependency, and are not alarmed by them."""

import json
from datetime import timedelta

import pytest
from django.contrib.auth.models import Permission, User
from django.core.management import CommandError, call_command
from django.db.models.functions import Now

from operations.admin.audit_text import sentence
from operations.models import Attempt, AuditEntry, HeldValue, Operation
from operations.observability import metrics
from operations.operators.diagnostics.exporter import operation_metrics
from operations.operators.diagnostics.figures import waiting
from tests.lab.closed_port import CLOSED_PORT
from tests.lab.limited_service import service
from tests.operations.operators.dead_letters.pages import read
from tests.operations.operators.fleet.examining import IN_ORDER, JOBS, findings

__all__ = ["service"]

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "broker", "locks")]
PAGE = "/admin/operations/service/"


@pytest.fixture
def admin_client(database, client):
    """Unlike that of pytest-django, this one leaves commits real."""
    client.force_login(User.objects.create_superuser("operator"))
    return client


def release_page():
    return f"{PAGE}close/?name=crm&hold={HeldValue.objects.get().pk}"


def listing(capsys, *options):
    capsys.readouterr()
    call_command("sekali", "services", "list", *options)
    return capsys.readouterr().out


@pytest.mark.parametrize(("options", "count"), [({}, 3), (IN_ORDER, 4)])
def test_held_values_are_listed_with_their_waiting_calls(
    service, admin_client, capsys, options, count
):
    service.held(JOBS, waiting=3, account="<ann>", **options).enqueue("bob")
    page = admin_client.get(PAGE).text
    assert "<strong>&lt;ann&gt;</strong>" in page
    assert f'"Waiting calls">{count} (' in page
    assert f"'<ann>', open breaker, {count} waiting" in listing(capsys)
    (hold,) = json.loads(listing(capsys, "--json"))["limits"][0]["holds"]
    assert (hold["value"], hold["waiting"]) == ("<ann>", count)
    reasons = waiting.reasons(Operation.objects.get(pk=hold["first_call"]))
    assert reasons[0].text == "the circuit breaker of crm for '<ann>' is open"


def test_an_operator_releases_a_value_while_redis_is_down(service, admin_client, settings):
    service.retry_after = "3600"
    service.held(JOBS, waiting=2, account="wilhelmina")
    service.responses.clear()
    settings.SEKALI_LOCKS_URL = f"redis://127.0.0.1:{CLOSED_PORT}/0"
    assert "Release" in read(admin_client, PAGE)
    for message in ("Released", "Nothing was changed"):
        assert message in admin_client.post(release_page(), {"reason": "Back"}, follow=True).text
    assert len(service.work()) == 2
    (entry,) = AuditEntry.objects.filter(action="breaker.release").values()
    assert "wilhelmina" not in str(entry)
    for wrong in ("x", "", "9" * 30, "²"):
        assert admin_client.get(f"{PAGE}close/?name=crm&hold={wrong}").status_code == 404


@pytest.mark.parametrize("by_value", [True, False])
def test_the_command_releases_one_value(service, by_value):
    service.responses["bob"] = 503
    service.send(service.held(JOBS, waiting=2), "bob", "bob")
    service.work()
    service.responses.clear()
    with pytest.raises(CommandError, match="Give a value"):
        call_command("sekali", "services", "release", "crm", "--reason=Back")
    which = "ann" if by_value else f"--hold={HeldValue.objects.get(key='ann').pk}"
    call_command("sekali", "services", "release", "crm", which, "--reason=Back")
    assert service.work() == ["ann"] * 2


def test_a_pasted_value_is_released_without_its_line_end(service):
    service.held(JOBS, waiting=2)
    service.responses.clear()
    for unknown in "\n", "ANN", "--hold=999999":
        with pytest.raises(CommandError, match="does not hold these calls"):
            call_command("sekali", "services", "release", "crm", unknown, "--reason=Back")
    with pytest.raises(CommandError, match="only once"):
        call_command("sekali", "services", "release", "crm", "--hold=1", "--hold=2", "--reason=r")
    assert service.work() == []
    call_command("sekali", "services", "release", "crm", "ann\r\n", "--reason=Back")
    assert service.work() == ["ann"] * 2


def test_the_retry_after_of_a_whole_service_is_listed_and_released(service, capsys):
    service.declare(rate="9/s")
    service.responses["ann"], service.retry_after = 429, "900"
    service.send(service.job(JOBS), "ann", "bob")
    assert "all calls, Retry-After, 1 waiting" in listing(capsys)
    call_command("sekali", "services", "release", "crm", "--reason=More quota")
    assert service.work() == ["ann", "bob"]


@pytest.mark.parametrize("calls", [0, 1])
@pytest.mark.parametrize("personal", [["account"], []])
def test_a_viewer_neither_reads_nor_releases_a_value(service, client, settings, personal, calls):
    settings.SEKALI_HIDE_TEXT = not personal
    service.held(JOBS, waiting=calls, account="wilhelmina", personal=personal)
    viewer = User.objects.create(username="viewer", is_staff=True)
    viewer.user_permissions.set(Permission.objects.filter(codename="view_operation"))
    client.force_login(viewer)
    page = read(client, PAGE)
    assert "open breaker" in page
    assert "wilhelmina" not in page
    assert client.post(release_page(), {"reason": "Back"}).status_code == 403


def test_a_dead_endpoint_is_only_a_note(service):
    service.held(JOBS, waiting=2, **IN_ORDER)
    behind = Operation.objects.filter(attempts=0)
    behind.update(not_before=Now() - timedelta(hours=2), parked=True, throttled=None)
    (note,) = findings("held values")
    assert note.advice
    assert not note.subject
    checks = ("operations", "stalled calls")
    assert [findings(check) for check in checks] == [[], []]
    samples = [each for each in operation_metrics.backlog() if each.metric is metrics.HELD_VALUES]
    assert [(each.labels, each.value) for each in samples] == [(("crm",), 1)]
    HeldValue.objects.all().delete()
    assert all(findings(check) for check in checks)


@pytest.mark.parametrize(
    ("account", "personal", "is_logged"),
    [
        ("4711", [], True),
        ("0198c0de-0000-7000-8000-00000000abcd", [], True),
        ("4711", ["account"], False),
        ("4915123456789", [], False),
        ("ann@example.com", [], False),
    ],
)
def test_the_audit_log_identifies_a_value_by_an_id_or_a_call(service, account, personal, is_logged):
    service.held(JOBS, waiting=2, account=account, personal=personal, **IN_ORDER)
    call_command("sekali", "services", "release", "crm", account, "--reason=Back")
    entry, oldest = AuditEntry.objects.get(), Operation.objects.earliest("seq")
    assert sentence(entry).endswith(f"for {account}." if is_logged else f"call {oldest.pk}.")
    assert (account in entry.before.values()) == is_logged


@pytest.mark.parametrize(("cause", "sent"), [("crm", ["ann"] * 2), ("", ["ann"])])
def test_a_release_starts_only_the_retries_that_the_value_has_caused(service, cause, sent):
    job = service.held(JOBS, waiting=1, for_operation={"retry_backoff": [900]})
    job.using(run_after=timedelta(hours=1)).enqueue("ann")
    Attempt.objects.exclude(dependency=cause).update(dependency="")
    service.responses["bob"] = 503
    service.send(job, "bob")
    service.work()
    Operation.objects.exclude(epoch=None).update(not_before=Now() + timedelta(hours=1))
    service.responses.clear()
    call_command("sekali", "services", "release", "crm", "ann", "--reason=Back")
    assert service.work() == sent
    assert Operation.objects.filter(rate_key="bob", not_before__gt=Now()).exists()


def test_a_password_in_a_value_is_hidden(service, admin_client, capsys):
    service.held(JOBS, waiting=1, account="https://ann:hunter2@hooks.test/in")
    call = f"/admin/operations/operation/{Operation.objects.latest('seq').pk}/change/"
    for text in (read(admin_client, PAGE), read(admin_client, call), listing(capsys, "--json")):
        assert "hooks.test" in text
        assert "hunter2" not in text


def test_a_value_without_calls_has_no_row(service, admin_client):
    service.held(JOBS, waiting=0)
    assert 'data-label="Value"' not in read(admin_client, PAGE)


@pytest.mark.parametrize("limits", [{"rate": "9/s"}, {"per": "{account}"}])
def test_a_service_with_limits_has_one_row_and_can_be_released(service, admin_client, limits):
    service.declare(**limits)
    service.responses["ann"], service.retry_after = 429, "900"
    service.send(service.job(JOBS), "ann", "ann")
    page = read(admin_client, PAGE)
    assert page.count(">crm<") == page.count('data-label="Service"') == page.count("Release") == 1


def test_only_the_page_stops_counting(service, admin_client, capsys, monkeypatch):
    monkeypatch.setattr("operations.admin.services.COUNTED", 2)
    job = service.held(JOBS, waiting=0)
    job.enqueue_many([{"account": "ann"}] * 5)
    assert '"Waiting calls">2+ (' in read(admin_client, PAGE)
    assert "5 waiting" in listing(capsys)


def test_a_large_backlog_hides_no_other_value(service, admin_client, monkeypatch):
    monkeypatch.setattr("operations.admin.services.COUNTED", 2)
    service.responses["bob"] = 503
    service.send(service.held(JOBS, waiting=3), "bob", "bob")
    service.work()
    page = read(admin_client, PAGE)
    assert '"Waiting calls">1+ (' in page.partition("<strong>bob</strong>")[2]
