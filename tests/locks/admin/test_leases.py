"""The admin page of leases."""

from collections.abc import Callable, Iterator

import pytest
from django.contrib.admin.models import LogEntry
from django.test import Client
from pytest_django import Settings

from locks import Lease
from locks.leases.backends.interface import HeldLease
from locks.leases.forced_release import Guard
from locks.models import LeaseRow
from tests.lab.closed_port import CLOSED_PORT
from tests.lab.services import ValkeyServer

URL = "/admin/locks/leaserow/"

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database", "locks")]


@pytest.fixture
def lease(locks: ValkeyServer) -> Iterator[Lease]:
    lease = Lease("inventory:user:42", ttl=60, owner="operation-7:3")
    lease.acquire()
    yield lease
    lease.release()


def free(client: Client, **changes: str) -> str:
    form = {"key": "inventory:user:42", "owner": "operation-7:3", "reason": "host gone", **changes}
    return client.post(URL, form, follow=True).content.decode()


@pytest.mark.quick
@pytest.mark.req("D4")
def test_the_page_lists_leases_and_their_holders(
    staff: Callable[..., Client], lease: Lease, settings: Settings
) -> None:
    client = staff("view_leaserow")
    page = client.get(URL).content.decode()
    assert "inventory:user:42" in page
    assert "operation-7:3" in page
    assert ", old" not in page
    assert "Release by force" not in page
    settings.SEKALI_LOCKS_OLD_AFTER = 0
    assert ", old" in client.get(URL).content.decode()


@pytest.mark.quick
def test_the_page_needs_a_permission(staff: Callable[..., Client], lease: Lease) -> None:
    assert staff().get(URL).status_code == 403
    viewer = staff("view_leaserow")
    form = {"key": lease.key, "owner": lease.owner, "reason": "because"}
    assert viewer.post(URL, form).status_code == 403
    lease.renew()


@pytest.mark.quick
def test_a_forced_release_needs_a_reason_and_is_logged(
    staff: Callable[..., Client], lease: Lease
) -> None:
    client = staff("view_leaserow", "delete_leaserow")
    assert "needs a reason" in free(client, reason=" ")
    lease.renew()
    assert "Released inventory:user:42" in free(client)
    assert Lease("inventory:user:42", ttl=5, owner="next").acquire()
    (entry,) = LogEntry.objects.all()
    assert entry.object_id == "inventory:user:42"
    assert "host gone" in entry.change_message


def test_a_row_cannot_be_deleted_past_the_guards(
    staff: Callable[..., Client], locks: ValkeyServer, settings: Settings
) -> None:
    """Not by Django's own pages, either."""
    settings.SEKALI_LOCKS_BACKEND = "postgres"
    held = Lease("inventory:user:42", ttl=60, owner="operation-7:3", backend="postgres")
    held.acquire()
    client = staff("view_leaserow", "delete_leaserow")
    row = LeaseRow.objects.get()
    assert client.post(f"{URL}{row.pk}/delete/", {"post": "yes"}).status_code == 403
    chosen = {"action": "delete_selected", "_selected_action": row.pk, "post": "yes"}
    client.post(URL, chosen)
    held.renew()


def test_only_the_owner_on_the_page_loses_the_lease(
    staff: Callable[..., Client], lease: Lease
) -> None:
    """Another owner may hold it since the page was loaded."""
    client = staff("view_leaserow", "delete_leaserow")
    assert "does not hold" in free(client, owner="operation-6:1")
    lease.renew()
    assert not LogEntry.objects.exists()


def test_a_lease_of_running_work_cannot_be_released(
    staff: Callable[..., Client], lease: Lease, guards: list[Guard]
) -> None:

    def running(_lease: HeldLease) -> str:
        return "operation 7 is running"

    guards.append(running)
    client = staff("view_leaserow", "delete_leaserow")
    page = client.get(URL).content.decode()
    assert "operation 7 is running" in page
    assert "<form method" not in page.split("content-main")[1]
    assert "operation 7 is running" in free(client)
    lease.renew()


def test_the_page_says_that_the_server_is_down(
    staff: Callable[..., Client], settings: Settings
) -> None:
    settings.SEKALI_LOCKS_URL = f"redis://127.0.0.1:{CLOSED_PORT}/0"
    page = staff("view_leaserow").get(URL).content.decode()
    assert "cannot be reached" in page
    assert "No lease is held" in page
