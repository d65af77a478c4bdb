"""The next test of a file finds the database as the migrations leave it."""

import pytest
from django.contrib.auth.models import Group, Permission, User
from django.db import connection

pytestmark = pytest.mark.slow


def content():
    models = Group, Group.permissions.through, Permission, User
    return [list(model.objects.order_by("pk").values_list()) for model in models]


def backend():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return cursor.fetchone()


@pytest.mark.parametrize(
    "change",
    [
        pytest.param(lambda: Group.objects.all().delete(), id="delete"),
        pytest.param(lambda: Permission.objects.update(name="another"), id="update"),
        pytest.param(lambda: User.objects.create().groups.create(name="new"), id="insert"),
    ],
)
def test_changed_rows_come_back_without_a_new_copy(database, reused_database, request, change):
    before, session, ids = content(), backend(), set()
    for _ in range(2):
        change()
        assert content() != before
        ids.add(Group.objects.create(name="next").pk)
        reused_database.prepare(request.path)
        assert (content(), backend()) == (before, session)
    assert len(ids) == 1


def test_a_new_table_needs_a_new_copy(database, reused_database, request):
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE leftover ()")
    reused_database.prepare(request.path)
    assert "leftover" not in connection.introspection.table_names()
