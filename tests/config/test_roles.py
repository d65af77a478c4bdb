"""``manage.py grant_roles``."""

import secrets
from collections.abc import Iterator
from urllib.parse import urlsplit

import psycopg
import pytest
from django.contrib.auth.models import User
from django.core.management import call_command
from django.db import connection
from django.db.migrations import Migration, RunSQL
from django.db.migrations.state import ProjectState
from psycopg import errors
from psycopg.rows import dict_row

from operations.models import AuditEntry
from operations.operators.diagnostics.doctor import servers, work
from sekali.migration import PostgresMigration
from tests.lab.services import ROLE, PostgresServer

pytestmark = pytest.mark.slow

ROLES = ("a_runtime", "a_reader")


@pytest.fixture
def urls(database: str, postgres: PostgresServer) -> Iterator[list[str]]:
    """The test's database, for both roles."""
    password = secrets.token_hex(8)
    for role in ROLES:
        with postgres.connect() as session:
            session.execute(f"CREATE ROLE {role} LOGIN PASSWORD '{password}'")
    try:
        call_command("grant_roles", runtime=ROLES[0], reader=ROLES[1])
        url = urlsplit(database)
        yield [
            url._replace(netloc=f"{role}:{password}@{url.hostname}:{url.port}").geturl()
            for role in ROLES
        ]
    finally:
        with postgres.connect(url.path.strip("/")) as session:
            for role in ROLES:
                session.execute(f"DROP OWNED BY {role}")
                session.execute(f"DROP ROLE {role}")


def denied(url: str, statement: str) -> bool:
    with psycopg.connect(url, autocommit=True) as session:
        try:
            session.execute(statement)
        except errors.InsufficientPrivilege:
            return True
        return False


def test_each_role_may_do_what_it_needs(urls: list[str]) -> None:
    runtime, reader = urls
    for statement in (
        "SELECT * FROM auth_user",
        "UPDATE operations_operation SET version = 1",
        "DELETE FROM operations_attempt",
        "DELETE FROM operations_auditentry",
    ):
        assert not denied(runtime, statement), statement
    for statement in (
        "TRUNCATE operations_attempt",
        "DROP TABLE operations_attempt",
        "CREATE TABLE x ()",
        "UPDATE operations_auditentry SET reason = 'another'",
        "DELETE FROM django_migrations",
    ):
        assert denied(runtime, statement), statement
    assert not denied(runtime, "DELETE FROM operations_storedresponse")
    assert not denied(reader, "SELECT id, username FROM auth_user")
    assert not denied(reader, "SELECT * FROM operations_operation")
    for statement in (
        "SELECT password FROM auth_user",
        "SELECT * FROM operations_apitoken",
        "SELECT body FROM operations_storedresponse",
        "DELETE FROM operations_operation",
    ):
        assert denied(reader, statement), statement


def test_the_runtime_role_deletes_a_user_but_rewrites_no_audit_entry(urls, postgres, client):
    with postgres.connect() as session:
        session.execute(f"GRANT {ROLES[0]} TO {ROLE}")
    client.force_login(User.objects.create_superuser("chief"))
    ann, bo = User.objects.create_user("ann"), User.objects.create_user("bo")
    AuditEntry.objects.create(author=ann, author_name="ann", action="letter.discard", reason="r")
    assert denied(urls[0], f"UPDATE operations_auditentry SET author_id = {bo.pk}")
    with connection.cursor() as cursor:
        cursor.execute(f"SET ROLE {ROLES[0]}")
        try:
            page = client.post(f"/admin/auth/user/{ann.pk}/delete/", {"post": "yes"})
        finally:
            cursor.execute("RESET ROLE")
    assert (page.status_code, User.objects.filter(username="ann").exists()) == (302, False)
    assert AuditEntry.objects.filter(author=None, author_name="ann").exists()


def test_a_new_table_can_be_used_before_the_rights_are_given_again(urls: list[str]) -> None:
    """The old version works while a new one migrates, and a trigger may write to the table."""
    runtime, _ = urls
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE made_later (id bigserial)")
    assert not denied(runtime, "INSERT INTO made_later DEFAULT VALUES")


def test_postgresql_has_nothing_to_warn_of(urls: list[str], postgres: PostgresServer) -> None:
    """An extension of another owner has views in the same schema."""
    notices: list[str] = []
    connection.ensure_connection()
    connection.connection.add_notice_handler(lambda notice: notices.append(notice.message_primary))
    call_command("grant_roles", runtime=ROLES[0])
    assert notices == []


@pytest.mark.parametrize(("base", "is_denied"), [(PostgresMigration, False), (Migration, True)])
def test_a_migration_grants_its_new_tables_and_sequences(urls, base, is_denied):
    """Also to a role without default privileges, but not to one that only reads."""
    runtime, reader = urls
    migration = base("9999_later", "operations")
    migration.operations = [
        RunSQL("CREATE TABLE operations_later (n bigint); CREATE SEQUENCE operations_numbers")
    ]
    with connection.schema_editor() as editor:
        for objects in ("TABLES", "SEQUENCES"):
            revoke = f"REVOKE ALL ON {objects} FROM {ROLES[0]}"
            editor.execute(f"ALTER DEFAULT PRIVILEGES IN SCHEMA public {revoke}")
        migration.apply(ProjectState(), editor)
    try:
        insert = "INSERT INTO operations_later VALUES (nextval('operations_numbers'))"
        assert denied(runtime, insert) == is_denied
        assert denied(reader, "SELECT * FROM operations_later")
    finally:
        with connection.cursor() as cursor:
            cursor.execute("DROP TABLE operations_later; DROP SEQUENCE operations_numbers")


def test_doctor_says_what_the_role_cannot_see(urls, monkeypatch):
    """PostgreSQL hides the type and the times of other roles' sessions."""
    runtime, reader = urls
    with psycopg.connect(runtime, autocommit=True, row_factory=dict_row) as own:
        monkeypatch.setattr(work, "fetch_all", lambda *query: own.execute(*query).fetchall())
        assert list(work.check_old_transactions()) == []
        with psycopg.connect(reader) as other:
            other.execute("SELECT pg_current_xact_id()")
            (found,) = work.check_old_transactions()
            assert own.execute(servers._CONNECTIONS).fetchone()["used"] >= 3
    assert "(role a_reader)" in found.problem
    assert "GRANT pg_read_all_stats" in found.action
