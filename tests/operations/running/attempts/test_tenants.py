"""With django-tenants and no middleware, each attempt starts in the public schema."""

import asyncio
import copy
from contextlib import nullcontext

import pytest
from asgiref.sync import sync_to_async
from django.db import connection, connections, transaction
from django_tenants.postgresql_backend.base import DatabaseWrapper

from operations import Refused, operation, testing
from operations.engine.attempts import tenants
from tests.lab.scripted.models import Counter
from tests.operations.running.attempts.running import attempt, failures, sql

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]


@pytest.fixture(autouse=True, params=[False, True], ids=["always set", "set once"])
def _tenants(as_worker, settings, request):
    """The same row has another name in each schema."""
    settings.TENANT_LIMIT_SET_CALLS = request.param
    Counter.objects.create(pk=1, name="public")
    sql("CREATE SCHEMA b; CREATE TABLE b.scripted_counter AS TABLE scripted_counter")
    sql("UPDATE b.scripted_counter SET name = 'b'")
    plain = connections["default"]
    engine = {"ENGINE": "django_tenants.postgresql_backend"}
    as_worker(db=DatabaseWrapper(copy.deepcopy(plain.settings_dict) | engine))
    yield
    connection.close()
    connections["default"] = plain
    sql("DROP SCHEMA b CASCADE")


def look(counter: Counter):
    return [counter.name, connection.schema_name]


@pytest.mark.parametrize("atomic", [True, False])
def test_a_schema_lasts_for_one_attempt_and_its_hooks(atomic):
    hooks = []

    @operation("t.switch", atomic=atomic)
    def switch(how: str):
        connection.set_schema("b", include_public=how != "only b")
        if how == "refuse":
            raise Refused("no")
        if how == "reconnect" and not atomic:
            connection.close()
        transaction.on_commit(lambda: hooks.append(Counter.objects.get().name))
        return Counter.objects.get().name

    next_job, counter = operation("t.look")(look), Counter.objects.get()
    for how in ("return", "only b", "reconnect", "refuse"):
        ended = attempt(switch.enqueue(how))
        expected = ("failed", None) if how == "refuse" else ("done", "b")
        assert (ended.state, ended.result) == expected, failures()
        assert attempt(next_job.enqueue(counter)).result == ["public", "public"]
    assert hooks == ["b"] * 3


@pytest.mark.quick
@pytest.mark.parametrize(("guarded", "seen"), [(True, "public"), (False, "b")])
def test_the_next_job_of_a_drain_gets_its_own_row(monkeypatch, guarded, seen):
    if not guarded:
        monkeypatch.setattr(tenants, "restored", nullcontext)
    next_job, counter = operation("t.look")(look), Counter.objects.get()
    operation("t.switch")(lambda: connection.set_schema("b")).enqueue()
    testing.drain()
    assert attempt(next_job.enqueue(counter)).result == [seen, seen]


def test_the_helper_threads_of_a_coroutine_are_in_its_schema(monkeypatch):
    monkeypatch.setitem(connections.settings, "default", connection.settings_dict)  # other threads

    def read():
        return Counter.objects.get().name

    async def report():
        return [await asyncio.to_thread(read), await sync_to_async(read, thread_sensitive=False)()]

    @operation("t.report", atomic=False)
    def in_schema(name: str):
        connection.set_schema(name)
        return report()

    for name in "b", "public":
        assert attempt(in_schema.enqueue(name)).result == [name, name], failures()
