"""Kinds that operators refuse and pause, and the audit log of these changes."""

import json
import uuid
from io import StringIO

import pytest
from django.contrib.auth.models import Permission, User
from django.core.management import call_command
from django.db import DatabaseError, connection, transaction
from django.test import Client as Browser

from operations.calling.submission import NotAccepting, submit
from operations.definitions import UnknownKind, registry
from operations.models import AuditEntry, KindControl, Operation
from operations.store.claiming import claims
from operations.store.controls import kind_controls
from operations.store.ending import deferral, settlement
from operations.store.ending.ending_types import Done
from operations.store.waiting import outbox
from tests.lab.accepting import accept, backlog, owner
from tests.lab.processes import Stack
from tests.lab.scripted.models import Effect
from tests.lab.services import ValkeyServer
from tests.lab.waiting import wait_until
from tests.operations.api.client import Client
from tests.operations.api.expect import problem
from tests.operations.operators.controls.scripted_kind import (
    KIND,
    TESTER,
    change,
    claimed,
    pending,
    sent,
)

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]

database_only = pytest.mark.usefixtures("database")


@pytest.mark.quick
@database_only
def test_an_operation_of_a_paused_kind_is_not_claimed(broker: ValkeyServer) -> None:
    """Its message is dropped, and the pause does not count as deferral."""
    id = pending()
    change(paused=True)
    assert not claimed(id)
    assert deferral.set_aside(id, KIND) == []
    row = Operation.objects.get(pk=id)
    assert (row.sent_at, row.deferrals, row.deferred_since) == (None, 0, None)
    change(paused=False)
    assert claimed(id)


@pytest.mark.parametrize("is_sent", [True, False])
@database_only
def test_the_time_of_a_pause_does_not_count_as_deferral(
    broker: ValkeyServer, is_sent: bool
) -> None:
    """For an operation that was deferred before the pause."""
    id = pending(publish=is_sent)
    Operation.objects.filter(pk=id).update(deferred_since="2020-01-01T00:00:00Z")
    change(paused=True)
    change(paused=False)
    assert Operation.objects.get(pk=id).deferred_since is None


@database_only
def test_no_more_messages_are_marked_than_a_limit_allows_at_once(broker: ValkeyServer) -> None:
    for _ in range(7):
        pending(publish=False)
    change(rate=5.0)
    assert [len(outbox.enqueue_due([KIND], 10)) for _ in range(2)] == [5, 0]


@database_only
def test_the_end_of_an_operation_sends_no_message_of_a_paused_kind(broker: ValkeyServer) -> None:
    """Though the next operation on the resource could start."""
    first, second = (accept(KIND, publish=False, on="r") for _ in range(2))
    row = claims.claim(first, KIND, claimed_by="n/1.1#a", fifo=False)
    assert row is not None
    change(paused=True)
    assert settlement.settle(row, Done(None), retention=registry.get(KIND).key_retention) == []
    assert not sent(second)


@pytest.mark.quick
@pytest.mark.req("A11")
@database_only
def test_a_refused_kind_accepts_no_new_operation_but_answers_replays(broker: ValkeyServer) -> None:
    user = owner()

    def post(key: str) -> bool:
        return submit(KIND, owner=user, key=key, data={}).replayed

    assert not post("known")
    change(accepting=False)
    for _ in range(2):  # the process remembers the first refusal
        with pytest.raises(NotAccepting) as refusal:
            post("new")
        assert not refusal.value.overloaded
        assert refusal.value.wait >= 10
    assert post("known")
    assert Operation.objects.count() == 1
    change(accepting=True)
    wait_until(lambda: _accepts(post), timeout=3)


def _accepts(post: object) -> bool:
    try:
        return not post(uuid.uuid4().hex)  # type: ignore[operator]
    except NotAccepting:
        return False


# --- the audit log ---------------------------------------------------------------------


@pytest.mark.quick
@pytest.mark.req("C3")
@pytest.mark.django_db
def test_every_change_is_logged_and_the_log_only_grows() -> None:
    """With author, reason, and values before and after. The database refuses to change it."""
    change(rate=5.0)
    change(rate=None, paused=True)
    first, second = AuditEntry.objects.order_by("pk")
    assert (first.author_name, first.subject, first.reason) == ("tester", KIND, "a test")
    off = {"accepting": True, "paused": False, "rate": None, "max_running": None}
    assert (first.before, first.after) == (off, {**off, "rate": 5})
    assert second.after == {"accepting": True, "paused": True, "rate": None, "max_running": None}
    for statement in (
        "UPDATE operations_auditentry SET reason = ''",
        "DELETE FROM operations_auditentry",
    ):
        with (
            pytest.raises(DatabaseError, match="only grows"),
            transaction.atomic(),
            connection.cursor() as cursor,
        ):
            cursor.execute(statement)
    assert AuditEntry.objects.count() == 2


@pytest.mark.django_db
def test_a_change_needs_a_reason_and_a_kind() -> None:
    with pytest.raises(ValueError, match="reason"):
        kind_controls.change(KIND, TESTER, "  ", paused=True)
    with pytest.raises(UnknownKind):
        kind_controls.change("no.such", TESTER, "x", paused=True)
    assert not KindControl.objects.filter(paused=True).exists()


@pytest.mark.quick
@pytest.mark.req("H6")
@pytest.mark.django_db
@pytest.mark.usefixtures("locks")
def test_the_admin_asks_for_a_reason_and_names_its_author() -> None:
    """It lists every kind."""
    browser = Browser()
    user = User.objects.create(username="chief", is_staff=True, is_superuser=True)
    browser.force_login(user)
    page = browser.get("/admin/operations/kindcontrol/")
    assert b"purchases.purchase" in page.content
    form = {"accepting": "on", "rate": "2.5", "max_running": "", "reason": ""}
    address = f"/admin/operations/kindcontrol/{KIND}/change/"
    assert browser.post(address, form).status_code == 200
    assert not AuditEntry.objects.exists()
    assert browser.post(address, {**form, "reason": "too much"}).status_code == 302
    row = KindControl.objects.get(kind=KIND)
    assert (row.accepting, row.rate, row.max_running) == (True, 2.5, None)
    entry = AuditEntry.objects.get()
    assert (entry.author, entry.reason) == (user, "too much")
    assert b"too much" in browser.get("/admin/operations/auditentry/").content


# --- running processes -----------------------------------------------------------------


@pytest.mark.req("B7")
def test_a_pause_and_a_limit_take_effect_at_once_in_all_processes(
    stack: Stack, client: Client
) -> None:
    """In API, dispatcher and workers, when set on the command line."""
    shown = json.loads(stack.manage("sekali", "tasks", "pause", KIND, "--reason", "r", "--json"))
    assert [(kind["kind"], kind["paused"]) for kind in shown] == [(KIND, True)]
    ids = [client.post(body={"label": "x"}).json()["id"] for _ in range(40)]
    assert not Operation.objects.filter(sent_at__isnull=False).exists()
    stack.manage("sekali", "tasks", "limit", KIND, "--rate", "0.001", "--reason", "r")
    stack.manage("sekali", "tasks", "resume", KIND, "--reason", "r")
    wait_until(Effect.objects.exists)
    assert Operation.objects.filter(sent_at__isnull=False).count() == 1
    stack.manage("sekali", "tasks", "limit", KIND, "--rate", "none", "--reason", "r")
    wait_until(lambda: Effect.objects.count() == len(ids), timeout=15)
    assert AuditEntry.objects.count() == 4


def test_staff_with_the_permission_control_kinds_over_http(stack: Stack, client: Client) -> None:
    """Others get 403. A refusal is a 503 with Retry-After, and replays are answered."""
    address = f"/api/v1/ops/kinds/{KIND}"
    body = {"accepting": False, "reason": "overload"}
    problem(client.http.get("/api/v1/ops/kinds"), 403, "forbidden")
    problem(client.http.patch(address, json=body), 403, "forbidden")
    user = User.objects.get(pk=client.user)
    user.is_staff = True
    user.save()
    problem(client.http.patch(address, json=body), 403, "forbidden")
    user.user_permissions.add(
        Permission.objects.get_or_create(
            codename="change_kindcontrol",
            content_type__app_label="operations",
        )[0]
    )
    assert KIND in [kind["kind"] for kind in client.http.get("/api/v1/ops/kinds").json()]
    problem(client.http.patch(address, json={"accepting": False}), 400, "invalid_request")
    for rate in ("0", "-1", "NaN", "1e400", "1e-300", '"0x1"', '"nan"', "true"):
        raw = f'{{"rate": {rate}, "reason": "r"}}'
        json_type = {"Content-Type": "application/json"}
        answer = client.http.patch(address, content=raw, headers=json_type)
        assert (rate, answer.status_code) == (rate, 400)
        assert answer.headers["Content-Type"] == "application/problem+json"
    problem(client.http.patch(address, json={**body, "speed": 1}), 400, "invalid_request")
    problem(client.http.patch("/api/v1/ops/kinds/no", json=body), 404, "not_found")
    known = client.post(key="known")
    answer = client.http.patch(address, json=body)
    assert answer.status_code == 200
    assert answer.json()["accepting"] is False
    refusal = client.post()
    problem(refusal, 503, "not_accepting")
    assert int(refusal.headers["Retry-After"]) >= 10
    replay = client.post(key="known")
    assert replay.headers["Idempotent-Replayed"] == "true"
    assert replay.json()["id"] == known.json()["id"]
    refused, entry = AuditEntry.objects.order_by("pk")
    assert refused.reason == "Refused: the permission operations.change_kindcontrol is missing."
    assert (entry.author_id, entry.reason) == (client.user, "overload")


def test_the_list_counts_blocked_calls(db):
    backlog(1, "scripted.strict", resource="r", state="dead")
    backlog(2, "scripted.strict", resource="r")
    call_command("sekali", "tasks", "list", "--json", stdout=(output := StringIO()))
    (shown,) = [kind for kind in json.loads(output.getvalue()) if kind["pending"]]
    assert (shown["blocked"], shown["ready"]) == (2, 0)
