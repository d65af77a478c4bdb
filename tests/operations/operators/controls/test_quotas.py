"""Quotas: how many operations of a kind one owner may have."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from threading import Barrier
from typing import Any

import pytest
from django.contrib.auth.models import User
from django.db import connection, transaction
from django.test import Client
from pytest_django import Settings

from operations.calling.submission import NotAccepting, QuotaUsedUp, Submission, submit
from operations.http import tokens
from operations.models import AuditEntry, KindControl, Operation, OwnerQuota
from operations.store.controls import quotas
from operations.store.database import RowLocked
from tests.lab.accepting import owner
from tests.lab.services import ValkeyServer
from tests.lab.waiting import PATIENCE
from tests.operations.operators.controls.scripted_kind import KIND

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "database")]


@pytest.fixture(autouse=True)
def _read_again(broker: ValkeyServer) -> Iterator[None]:
    quotas.forget()
    yield
    quotas.forget()


def send(key: str, user: str = "heavy", kind: str = KIND) -> bool:
    """Submit a request. Return whether it is a replay."""
    return submit(kind, owner=owner(user), key=key, data={}).replayed


def end_all() -> None:
    Operation.objects.update(state="cancelled", finished_at="2026-01-01T00:00:00Z", due_at=None)


@pytest.mark.quick
def test_an_owner_has_a_limited_number_of_open_operations(settings: Settings) -> None:
    """Replays, other kinds and other owners are not concerned."""
    settings.SEKALI_OWNER_OPEN = 2
    send("1")
    send("2")
    with pytest.raises(QuotaUsedUp) as refused:
        send("3")
    assert refused.value.wait == quotas.WAIT_FOR_END
    assert send("1")
    assert not send("3", kind="scripted.split")
    assert not send("3", user="light")
    end_all()
    assert not send("3")


def accepted_of(requests: int) -> int:
    """Send that many requests at once, each on a connection of its own."""
    heavy = owner("heavy")

    def accept(number: int) -> bool:
        try:
            submit(KIND, owner=heavy, key=f"at-once-{number}", data={})
        except QuotaUsedUp:
            return False
        finally:
            connection.close()
        return True

    with ThreadPoolExecutor(requests) as pool:
        return sum(pool.map(accept, range(requests)))


def on_an_impatient_connection(call: Callable[[str], bool], key: str) -> bool:
    with connection.cursor() as cursor:
        cursor.execute("SET lock_timeout = '100ms'")
    try:
        return call(key)
    finally:
        connection.close()


def test_simultaneous_requests_do_not_exceed_a_quota_together(settings: Settings) -> None:
    settings.SEKALI_OWNER_OPEN = 3
    assert accepted_of(12) == Operation.objects.count() == 3
    assert OwnerQuota.objects.get().counted == 3


def test_a_replay_does_not_wait_for_the_turn_of_another_request(settings: Settings) -> None:
    settings.SEKALI_OWNER_OPEN = 5
    send("1")
    with ThreadPoolExecutor(1) as pool, transaction.atomic():
        OwnerQuota.objects.select_for_update().get()
        assert pool.submit(on_an_impatient_connection, send, "1").result(PATIENCE)
        with pytest.raises(RowLocked):
            pool.submit(on_an_impatient_connection, send, "2").result(PATIENCE)


def test_control_without_turns_simultaneous_requests_exceed_a_quota(
    settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Negative control: the quota is taken before the transaction that stores the operation."""
    settings.SEKALI_OWNER_OPEN = 3
    all_have_taken = Barrier(12)

    def insert(self: Any, quota: quotas.Quota) -> Any:
        wait = quotas.take(self.owner, KIND, quota)
        all_have_taken.wait(PATIENCE)
        return None if wait else self._insert()

    monkeypatch.setattr(Submission, "_insert_within", insert)
    assert accepted_of(12) > 3


@pytest.mark.quick
def test_an_owner_starts_a_limited_number_within_a_day(settings: Settings) -> None:
    """Refused requests and replays do not count."""
    settings.SEKALI_OWNER_DAILY = 2
    send("1")
    assert send("1")
    KindControl.objects.create(kind=KIND, accepting=False)
    with pytest.raises(NotAccepting):
        send("2")
    KindControl.objects.update(accepting=True)
    send("2")
    end_all()
    with pytest.raises(QuotaUsedUp) as refused:
        send("3")
    assert 86_000 < refused.value.wait <= 86_400
    OwnerQuota.objects.update(counted_since="2026-01-01T00:00:00Z")
    assert not send("3")


def test_the_quota_of_one_user_is_set_in_the_admin(settings: Settings) -> None:
    """It replaces the one in the settings."""
    settings.SEKALI_OWNER_OPEN = 1
    admin = Client()
    admin.force_login(User.objects.create_superuser("root"))
    form = {"owner": owner("heavy"), "kind": KIND, "most_open": 2, "reason": "a large customer"}
    page = "/admin/operations/ownerquota/"
    assert admin.post(f"{page}add/", form).status_code == 302
    send("1")
    send("2")
    with pytest.raises(QuotaUsedUp):
        send("3")
    quota = OwnerQuota.objects.get()
    answer = admin.post(f"{page}{quota.pk}/change/", {"most_open": 3, "reason": "asked for it"})
    assert answer.status_code == 302
    send("3")
    quota.refresh_from_db()
    assert (quota.most_open, quota.most_a_day, quota.counted) == (3, None, 3)
    changes = AuditEntry.objects.filter(action="quota.change").order_by("pk")
    assert [entry.after["most_open"] for entry in changes if entry.after] == [2, 3]


@pytest.mark.quick
def test_a_client_over_its_quota_gets_429_and_its_replays_are_answered(settings: Settings) -> None:
    settings.SEKALI_OWNER_OPEN = 1
    token = tokens.issue(User.objects.create(username="client"), "test", timedelta(hours=1))

    def post(key: str) -> Any:
        headers = {"Authorization": f"Bearer {token}", "Idempotency-Key": key}
        return Client().post(
            "/api/v1/scripted", {}, content_type="application/json", headers=headers
        )

    assert post("1").status_code == 202
    refused = post("2")
    assert (refused.status_code, refused.headers["Retry-After"]) == (429, "10")
    assert refused.json()["type"].endswith("quota_used_up")
    assert post("1").headers["Idempotent-Replayed"] == "true"
