"""Inside a tenant, a chosen task id or a resource finds no call of another tenant."""

import uuid

import pytest
from celery.app.control import Control
from django.db import connections

from operations import Handle, OperationNotFound, open_calls, testing
from operations.celery.caller import database, outages, revoking
from operations.celery.caller.call import before_storing
from operations.models import Operation
from operations.store.database import DatabaseUnavailable
from tests.lab import durable as tasks
from tests.lab.durable.echo_app import app, declare, echo
from tests.lab.tenants import tenant

__all__ = ["app", "echo"]

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _tenants(settings):
    settings.SEKALI_MIDDLEWARE = ["tests.lab.tenants.Middleware"]
    with tenant(""):
        yield


@pytest.fixture
def broadcast(monkeypatch):
    """The ids that workers were told to revoke."""
    told = []
    monkeypatch.setattr(Control, "revoke", lambda _, ids, **__: told.extend(ids))
    return told


def call_in(name, task, task_id="ship-1", **options):
    with tenant(name):
        return task.apply_async([name], task_id=task_id, **options)


def states():
    return list(Operation.objects.order_by("seq").values_list("state", flat=True))


@pytest.mark.quick
def test_each_tenant_reads_and_forgets_its_own_result(app, echo):
    call_in("north", echo), call_in("south", echo), testing.drain()
    with tenant("north"):
        assert [*Handle("ship-1").result] == [*app.AsyncResult("ship-1").get(0)] == ["north"]
        app.AsyncResult("ship-1").forget()
    with tenant("west"):
        assert app.AsyncResult("ship-1").state == "PENDING"
        with pytest.raises(OperationNotFound):
            Handle("ship-1").cancel()
    assert [*Handle("ship-1").result] == ["south"]  # outside a tenant, the latest call


@pytest.mark.parametrize(
    ("scope", "task_id", "is_found"),
    [
        ("", "ship-1", True),
        ("north", "ship-1", True),
        ("north/eu/imports", "ship-1", True),
        ("north/us", "ship-1", False),
        ("north/europe", "ship-1", False),
        ("south", str(uuid.UUID(int=1, version=4)), True),
        ("south", str(uuid.UUID(int=1, version=5)), False),
        ("south", uuid.UUID(int=1, version=4).hex, False),  # may be a hash of the order's number
    ],
)
def test_which_calls_a_tenant_finds(app, echo, scope, task_id, is_found):
    call_in(scope, echo, task_id), testing.drain()
    with tenant("north/eu"):
        assert app.AsyncResult(task_id).ready() is is_found


def test_open_calls_leaves_out_other_tenants(app):
    export = declare(app, sekali={"resource": "export:1"})
    for name in "north", "south", "":
        call_in(name, export, None)
    everybodys = open_calls("export:1")
    with tenant("south"):
        assert (len(everybodys), open_calls("export:1")) == (3, everybodys[1:])


def test_a_schema_is_a_tenant_without_middleware_too(app, echo, settings, monkeypatch):
    settings.SEKALI_MIDDLEWARE, calls = [], []
    export = declare(app, "export", sekali={"resource": "export:1"})
    for name in "public", "north", "south":
        monkeypatch.setattr(connections["default"], "schema_name", name, raising=False)
        with before_storing.set(calls.append):
            echo.apply_async(task_id=f"of-{name}"), export.delay()
    assert len(open_calls("export:1")) == 2
    assert [Handle(id).state for id in ("of-public", "of-south")] == ["pending"] * 2
    with pytest.raises(OperationNotFound):
        Handle("of-north").refresh()
    assert not any(map(outages._needs_row, calls[::2]))


def test_a_handle_follows_only_its_own_replacement(app, echo):
    def ship(self, name):
        return self.replace(echo.si() | echo.si(name))

    ship = tasks.declare(app, ship, name="ship", bind=True)
    call_in("north", ship), call_in("south", ship), testing.drain(once=True)
    first = Operation.objects.earliest("seq")
    assert Handle(first.pk).cancel()
    assert states() == ["done", "done", "cancelled", "pending"]


def test_a_cancelled_call_stops_no_link_of_another_tenant(app, echo):
    with tenant("south"):
        (echo.si().set(task_id="ship-1") | echo.si()).delay()
    testing.drain(once=True)
    call_in("north", echo)
    with tenant("north"):
        Handle("ship-1").cancel()
    testing.drain()
    assert states() == ["done", "done", "cancelled"]


@pytest.mark.parametrize("terminate", [False, True])
def test_revoke_tells_workers_no_id_that_they_would_revoke_for_all(app, echo, broadcast, terminate):
    call_in("north", echo), call_in("south", echo), call_in("south", echo, "ship-2")
    random = call_in("north", echo, None).id
    with tenant("north"):
        app.control.revoke(["ship-1", "ship-2", random, "not-stored"], terminate=terminate)
    assert states() == ["cancelled", "pending", "pending", "cancelled"]
    assert broadcast == [random, "not-stored"]


@pytest.mark.parametrize("is_shared", [False, True])
def test_a_tenant_terminates_its_call_unless_another_has_the_id(
    app, echo, broadcast, is_shared, caplog
):
    def ship(_name):
        app.control.revoke(["ship-1"], terminate=True)

    call_in("north", tasks.declare(app, ship, name="ship"))
    if is_shared:
        call_in("south", echo, countdown=600)
    testing.drain(once=True)
    assert (broadcast, "revoke_not_broadcast" in caplog.text) == (
        ["ship-1"] * (not is_shared),
        is_shared,
    )


def test_in_an_outage_a_tenant_gets_an_error_instead_of_revoking_for_all(
    app, broadcast, monkeypatch
):
    monkeypatch.setattr(database, "is_doomed", lambda _: True)
    with tenant("north"), pytest.raises(DatabaseUnavailable):
        app.control.revoke(["ship-1"])
    app.control.revoke(["ship-2"])
    assert broadcast == ["ship-2"]


def test_a_workers_revocation_applies_to_all_tenants(echo):
    call_in("north", echo), call_in("south", echo)
    with tenant("north"):
        revoking.cancel_unless_dead("ship-1")
    assert states() == ["cancelled"] * 2
