"""``delay()`` stores its call with an SQL function, whatever the connection and its role."""

import copy
from contextlib import nullcontext

import pytest
from celery import Celery
from django.db import ProgrammingError, connection, transaction
from django.test.utils import CaptureQueriesContext, override_settings
from django_tenants.postgresql_backend.base import DatabaseWrapper as TenantWrapper

from operations.celery.caller import left_out
from operations.celery.calls import addresses
from operations.models import Operation
from operations.store.accepting import plain_calls
from operations.store.database.swapping import as_default
from tests.lab.connecting import connected_with
from tests.lab.durable.callers import app, echo, sent, sql, stored
from tests.lab.durable.echo_app import take
from tests.operations.celery.caller.rollbacks import rolled_back

pytestmark = pytest.mark.slow

__all__ = ["app", "echo"]

AWKWARD = 'it\'s \\ 100% %(calls)s "é" $$'


def assert_calls_share_the_transaction(echo):
    with rolled_back():
        echo.delay("undone")
    with transaction.atomic():
        echo.delay(AWKWARD)
        echo.delay_on_commit("on commit")
        assert sent(echo.app) == []
    echo.delay("outside")
    assert sent(echo.app) == stored() == [AWKWARD, "on commit", "outside"]


@pytest.fixture(params=["directly", "with a query log"])
def any_way(request, database):
    """Django's cursor is used only if something watches the queries."""
    with CaptureQueriesContext(connection) if "log" in request.param else nullcontext():
        yield


@pytest.fixture
def grant(database, postgres):
    """Creates the role ``web``, and returns a function that gives it a privilege."""
    with postgres.connect() as admin:
        admin.execute(f"CREATE ROLE web ROLE {connection.settings_dict['USER']}")
        yield lambda privilege: sql(f"GRANT {privilege} TO web")
        sql("RESET ROLE; DROP OWNED BY web")
        admin.execute("DROP ROLE web")


def test_the_documented_grants_are_enough(echo, grant, any_way):
    grant("SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public")
    grant("USAGE ON ALL SEQUENCES IN SCHEMA public")
    sql("SET ROLE web")
    assert_calls_share_the_transaction(echo)


@pytest.mark.new_database
@pytest.mark.parametrize(
    "right", ["", "EXECUTE ON FUNCTION operations_insert_calls", "USAGE ON SCHEMA public"]
)
def test_a_role_that_cannot_store_a_call_keeps_its_transaction(app, echo, grant, any_way, right):
    if right:
        sql(f"REVOKE {right} FROM PUBLIC")
        grant("INSERT ON operations_operation")
    with transaction.atomic():
        sql("SET LOCAL ROLE web")
        echo.delay(1)
        echo.delay_on_commit(2)
        assert (sent(app), sql("SELECT current_user")) == ([1], ("web",))
    assert (sent(app), stored()) == ([2], [1, 2])


def test_without_the_trial_a_hidden_function_breaks_the_transaction(database):
    with pytest.raises(ProgrammingError, match="operations_insert_calls"), transaction.atomic():
        sql("SET LOCAL search_path = pg_catalog")
        plain_calls.accept([])


def test_an_error_of_the_insert_itself_reaches_the_caller(echo, grant, any_way):
    grant("INSERT ON operations_operation")
    with pytest.raises(ProgrammingError, match="permission denied"), transaction.atomic():
        sql("SET LOCAL ROLE web")
        echo.delay(1)
    assert stored() == []


def test_a_data_migration_before_the_function_keeps_its_transaction(app, echo, monkeypatch):
    monkeypatch.setattr(left_out, "_migrated", set())
    with rolled_back():
        sql("DROP FUNCTION operations_insert_calls")
        echo.delay(1)
        assert (sent(app), stored()) == ([1], [])


def test_the_function_has_the_same_condition_on_controls_as_the_code(database):
    def is_in_function(condition):
        return f"WHERE {' '.join(condition.split())};" in " ".join(source.split())

    (source,) = sql("SELECT prosrc FROM pg_proc WHERE proname = 'operations_insert_calls'")
    condition = plain_calls.has_no_control("ANY(kinds)")
    assert is_in_function(condition), "Add a migration that replaces the function."
    assert not is_in_function(condition.replace("OR max_running IS NOT NULL", ""))


def test_behind_pgbouncer(echo, pooler):
    with connected_with(HOST="127.0.0.1", PORT=pooler(1).port, OPTIONS={}, CONN_MAX_AGE=None):
        assert_calls_share_the_transaction(echo)
        assert sql("SELECT count(*) FROM pg_prepared_statements") == (0,)


@pytest.mark.new_database
@pytest.mark.parametrize("is_set_once", [False, True])
def test_in_the_schema_of_a_tenant(echo, settings, is_set_once):
    settings.TENANT_LIMIT_SET_CALLS = is_set_once
    sql("CREATE SCHEMA acme")
    with as_default(tenants := TenantWrapper(copy.deepcopy(connection.settings_dict))):
        try:
            tenants.set_schema("acme")
            assert_calls_share_the_transaction(echo)
            assert sql("SELECT current_schema()") == ("acme",)
        finally:
            tenants.close()


@pytest.mark.new_database
def test_with_the_tables_in_another_schema(echo):
    sql("ALTER SCHEMA public RENAME TO shop")
    with connected_with(OPTIONS={"options": "-c search_path=shop"}):
        assert_calls_share_the_transaction(echo)


def test_the_first_call_begins_the_transaction_with_its_isolation_level(echo):
    with connected_with(OPTIONS={"isolation_level": 4}), transaction.atomic():
        echo.delay(1)
        assert sql("SHOW transaction_isolation") == ("serializable",)


def test_a_call_in_pipeline_mode(app, echo):
    with transaction.atomic():
        sql("SELECT 1")
        with connection.connection.pipeline():
            echo.delay(1)
    assert sent(app) == stored() == [1]


def test_a_new_broker_setting_applies_to_the_next_call(app, echo, settings):
    def deployment():
        echo.delay()
        take(app)
        return Operation.objects.latest("seq").deployment

    assert "region" not in deployment()
    app.conf.broker_transport_options = {"region": "north"}
    assert deployment().endswith("region=north")
    app.conf.broker_transport_options["region"] = "south"
    assert deployment().endswith("region=south")
    settings.SEKALI_DEPLOYMENT = "named"
    assert deployment() == "named"


def test_override_settings_changes_the_broker(settings):
    settings.CELERY_BROKER_URL = "redis://first"
    with Celery(set_as_current=False) as other:
        other.config_from_object("django.conf:settings", namespace="CELERY")
        assert addresses.address_of(other) == "redis://first:6379/0"
        with override_settings(CELERY_BROKER_URL="redis://second"):
            assert addresses.address_of(other) == "redis://second:6379/0"
        assert addresses.address_of(other) == "redis://first:6379/0"
