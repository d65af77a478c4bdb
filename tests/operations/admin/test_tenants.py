"""A tenant with its own users or permissions reaches no other tenant's work."""

import re
from contextlib import nullcontext
from datetime import timedelta
from uuid import UUID

import pytest
from django.contrib import admin
from django.contrib.auth.models import User
from django.core.management import CommandError, call_command
from django.db import connection
from django.db.models import ProtectedError

from operations import operation
from operations.http import tokens
from operations.models import ApiToken, AuditEntry, Operation, StoredSchedule
from tests.operations.admin.hidden_text.crawler import API, routes

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds", "db")]


@pytest.fixture(autouse=True)
def own_users(settings, monkeypatch):
    settings.TENANT_APPS = ["django.contrib.auth"]
    monkeypatch.setattr(connection, "schema_name", "public", raising=False)


def test_every_page_and_staff_route_says_where_operators_log_in(admin_client, admin_user):
    token = {"Authorization": f"Bearer {issue_in('south', admin_user)}"}
    for route, _ in routes():
        url = re.sub("<.*?>", "1", route.replace("<uuid:id>", str(UUID(int=1))))
        headers = token if API in url else {}
        for send in admin_client.get, admin_client.post:
            response = send(url, headers=headers)
            assert (response.status_code, "public schema" in response.text) == (403, True), url
    assert "/admin/operations/deadletter/" not in admin_client.get("/admin/").text
    assert not AuditEntry.objects.exists()


@pytest.mark.parametrize(("schema", "apps"), [("public", ["django.contrib.auth"]), ("south", [])])
def test_operators_keep_their_access(admin_client, admin_user, settings, schema, apps):
    settings.TENANT_APPS = apps
    token = {"Authorization": f"Bearer {issue_in(schema, admin_user)}"}
    assert "/admin/operations/deadletter/" in admin_client.get("/admin/").text
    assert admin_client.get("/admin/operations/operation/").status_code == 200
    assert admin_client.get(f"{API}ops/dead-letters", headers=token).status_code == 200


@pytest.mark.parametrize(("schema", "status"), [("public", 200), ("south", 403)])
def test_the_sites_autocomplete_is_guarded_too(admin_client, monkeypatch, schema, status):
    for option in "search_fields", "ordering":
        monkeypatch.setattr(admin.site.get_model_admin(Operation), option, ["kind"])
    connection.schema_name = schema
    field = {"app_label": "operations", "model_name": "deadletter", "field_name": "operation"}
    assert admin_client.get("/admin/autocomplete/", field).status_code == status


@pytest.mark.parametrize(("apps", "left"), [(["django.contrib.auth"], ["north"]), ([], [])])
def test_deleting_a_user_leaves_the_rows_of_another_tenants_user(settings, apps, left):
    settings.TENANT_APPS, user = apps, User.objects.create_user("jane")
    report = operation("t.report")(lambda: None)
    for schema in "north", "south":
        issue_in(schema, user)
        report.using(owner=user).schedule(schema, every=timedelta(1))
        report.using(owner=user).enqueue()
    id = user.pk
    user.delete()
    assert list(StoredSchedule.objects.values_list("scope", flat=True)) == left
    assert list(ApiToken.objects.values_list("tenant", flat=True)) == left
    assert list(Operation.objects.filter(owner=id).values_list("scope", flat=True)) == left
    User.objects.create(pk=id, username="in the public table")  # for the foreign keys


@pytest.mark.parametrize("model", [ApiToken, StoredSchedule, Operation])
def test_a_public_user_is_deleted_only_once_no_tenants_row_has_the_id(model):
    user, report = User.objects.create_user("jane"), operation("t.report")(lambda: None)
    store = {
        ApiToken: lambda name: issue_in(name, user),
        StoredSchedule: lambda name: report.using(owner=user).schedule(name, every=timedelta(1)),
        Operation: lambda _: report.using(owner=user).enqueue(),
    }[model]
    for connection.schema_name in "north", "public":
        store(connection.schema_name)
    with pytest.raises(ProtectedError):
        user.delete()
    connection.schema_name = "north"
    User.objects.get(pk=user.pk).delete()
    connection.schema_name = "public"
    user.save()  # in this test, the schemas share one table
    own = model.objects.filter(**{"user" if model is ApiToken else "owner": user.pk})
    assert own.count() == 1
    user.delete()
    assert not own.exists()


@pytest.mark.parametrize("schema", ["public", "south"])
@pytest.mark.parametrize("apps", [["django.contrib.auth"], []])
def test_the_command_reaches_another_schemas_tokens_only_with_shared_users(
    admin_user, settings, capsys, schema, apps
):
    settings.TENANT_APPS = apps
    for each in "north", schema:
        issue_in(each, admin_user)
    other, own = map(str, ApiToken.objects.order_by("pk").values_list("pk", flat=True))
    call_command("tokens", "list")
    listed = [line.split()[0] for line in capsys.readouterr().out.splitlines()]
    assert listed == ([own] if apps else [other, own])
    call_command("tokens", "revoke", own)
    with pytest.raises(CommandError, match="no token") if apps else nullcontext():
        call_command("tokens", "revoke", other)
    assert ApiToken.objects.filter(revoked_at=None).count() == len(apps)


def issue_in(schema, user):
    connection.schema_name = schema
    return tokens.issue(user, "script", timedelta(1))
