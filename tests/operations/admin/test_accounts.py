"""Users and tokens in the admin."""

import re
from typing import Any

import pytest
from django.contrib.auth.models import Group, Permission, User
from django.test import Client

from operations.http import tokens
from operations.models import ApiToken, AuditEntry

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]

TOKENS = "/admin/operations/apitoken/"


@pytest.fixture
def staff() -> Client:
    """An operator who may change users, and issue and revoke tokens."""
    user = User.objects.create(username="staff", is_staff=True)
    names = ("change_user", "view_user", "add_apitoken", "view_apitoken", "delete_apitoken")
    user.user_permissions.set(Permission.objects.filter(codename__in=names))
    client = Client()
    client.force_login(user)
    return client


def change(staff: Client, user: User, **values: Any) -> int:
    form = {"username": user.username, "date_joined_0": "2026-01-01", "date_joined_1": "00:00:00"}
    answer = staff.post(f"/admin/auth/user/{user.pk}/change/", {**form, **values})
    return answer.status_code


def test_who_may_change_users_cannot_become_a_superuser(staff: Client) -> None:
    """Neither by a tick nor by the account of another operator."""
    chief = User.objects.create_superuser("chief")
    customer = User.objects.create(username="customer")
    rights = {"is_staff": "on", "is_superuser": "on"}

    assert change(staff, customer, first_name="Jane", **rights) == 302
    customer.refresh_from_db()
    assert (customer.first_name, customer.is_staff, customer.is_superuser) == ("Jane", False, False)
    for other in (chief, User.objects.get(username="staff")):
        assert change(staff, other, **rights) == 403
        assert staff.get(f"/admin/auth/user/{other.pk}/password/").status_code == 403


def test_only_a_superuser_changes_or_deletes_a_group(staff: Client) -> None:
    """Whatever the permissions of others."""
    group = Group.objects.create(name="operators")
    user = User.objects.get(username="staff")
    user.user_permissions.add(*Permission.objects.filter(content_type__model="group"))
    for page in ("add/", f"{group.pk}/delete/"):
        assert staff.get(f"/admin/auth/group/{page}").status_code == 403
    assert staff.post(f"/admin/auth/group/{group.pk}/change/", {"name": "x"}).status_code == 403
    action = {"action": "delete_selected", "_selected_action": [group.pk], "post": "yes"}
    staff.post("/admin/auth/group/", action)
    assert Group.objects.get(pk=group.pk).name == "operators"


def test_a_token_is_issued_shown_once_and_revoked(staff: Client) -> None:
    customer = User.objects.create(username="customer")
    form = {"user": customer.pk, "name": "shop", "days": 30}
    page = staff.post(f"{TOKENS}add/", form, follow=True).content.decode()
    found = re.search(r"sk_[\w-]{49}", page)
    assert found
    row = tokens.find(found[0])
    assert row is not None
    assert (row.user_id, row.name) == (customer.pk, "shop")
    assert found[0] not in staff.get(TOKENS).content.decode()

    staff.post(TOKENS, {"action": "revoke", "_selected_action": [row.pk]})
    assert tokens.find(found[0]) is None
    actions = AuditEntry.objects.order_by("pk").values_list("action", flat=True)
    assert list(actions) == ["token.issue", "token.revoke"]


def test_only_a_superuser_issues_a_token_for_an_operator(staff: Client) -> None:
    chief = User.objects.create_superuser("chief")
    answer = staff.post(f"{TOKENS}add/", {"user": chief.pk, "name": "x", "days": 1})
    assert "Only a superuser" in answer.content.decode()
    assert not ApiToken.objects.exists()
