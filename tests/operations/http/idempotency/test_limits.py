"""The limits of a transaction that the reference lists."""

from contextlib import suppress
from functools import partial

import pytest
from django.contrib.auth.models import Group, User
from django.core.exceptions import ValidationError
from django.db import IntegrityError, connection, connections, transaction
from django.utils.decorators import method_decorator
from django.views.decorators.http import etag
from rest_framework.response import Response

from locks import Lease
from operations.operators.controls import unknown_outcomes
from tests.lab.idempotent_site import Open, code_of, elsewhere, save, saved
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow


def without_and_with_key(site):
    return [site.send(key=key).status_code for key in (None, "1")]


def execute(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.description and cursor.fetchone()


@pytest.mark.parametrize("is_checked", [False, True])
def test_a_view_catches_a_wrong_foreign_key_only_if_it_checks_constraints(site, is_checked):
    def handler(_request):
        try:
            with transaction.atomic():
                User.groups.through.objects.create(user=site.user, group_id=0)
                if is_checked:
                    connection.check_constraints()
        except IntegrityError:
            return Response(status=400)
        return Response(status=201)

    site.serve(handler)
    assert without_and_with_key(site) == [400, 400 if is_checked else 500]


def test_the_view_cannot_choose_its_isolation_level(site):
    sql = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"
    site.serve(transaction.atomic(lambda _: Response(execute(sql))))
    assert without_and_with_key(site) == [200, 500]


def test_above_read_committed_the_snapshot_is_older_than_the_view(site):
    @transaction.atomic
    def handler(_request):
        name = elsewhere(save).name
        return Response(status=200 if saved(name) else 404)

    site.serve(handler)
    execute("SET default_transaction_isolation = 'repeatable read'")
    try:
        assert without_and_with_key(site) == [200, 404]
    finally:
        connection.close()


@pytest.mark.parametrize(
    ("level", "atomic", "status"),
    [
        ("repeatable read", True, 500),
        ("serializable", True, 500),
        ("repeatable read", False, 201),
        ("read committed", True, 201),
    ],
)
def test_a_lease_that_is_newer_than_the_snapshot_is_refused(site, locks, level, atomic, status):
    def handler(_request):
        with Lease("account", ttl=600), transaction.atomic():
            save()
        return Response(status=201)

    site.serve(handler, atomic=atomic)
    execute(f"SET default_transaction_isolation = '{level}'")
    try:
        assert site.send(key=None).status_code == 201
        response = site.send()
    finally:
        connection.close()
    assert (response.status_code, saved()) == (status, 1 + (status == 201))
    if status == 500:
        assert "atomic=False), or set" in str(response.exc_info[1])


@pytest.mark.parametrize("has_savepoint", [False, True])
def test_a_caught_error_of_save_needs_a_savepoint(site, monkeypatch, has_savepoint):
    def refuse(*_, **__):
        raise ValidationError("No.")

    def handler(_request):
        with suppress(ValidationError):
            (transaction.atomic(save) if has_savepoint else save)()
        return Response()

    monkeypatch.setattr(Group._meta.get_field("name"), "pre_save", refuse)
    site.serve(handler)
    assert without_and_with_key(site) == [200, 200 if has_savepoint else 500]


def test_a_slow_view_meets_the_time_out_of_an_idle_transaction(site):
    def handler(_request):
        [pid] = execute("SELECT pg_backend_pid()")
        execute("SET idle_in_transaction_session_timeout = 1")
        sql = f"SELECT 1 FROM pg_stat_activity WHERE pid = {pid} AND state LIKE 'idle in%'"
        wait_until(lambda: elsewhere(lambda: execute(sql)) is None)
        if not connection.in_atomic_block:
            execute("RESET idle_in_transaction_session_timeout")
        return Response()

    site.serve(handler)
    try:
        assert without_and_with_key(site) == [200, 500]
    finally:
        connection.close()


def test_other_connections_see_no_row_before_the_end(site):
    site.serve(lambda _: Response(status=200 if elsewhere(partial(saved, save().name)) else 404))
    assert without_and_with_key(site) == [200, 404]


def test_a_row_stays_locked_until_the_end(site):
    def handler(_request):
        User.objects.update(first_name="Ann")
        sql = "SELECT 1 FROM auth_user FOR UPDATE SKIP LOCKED"
        return Response(status=200 if elsewhere(lambda: execute(sql)) else 423)

    site.serve(handler)
    assert without_and_with_key(site) == [200, 423]


def test_a_condition_around_dispatch_refuses_the_repeat(site):
    @method_decorator(etag(lambda _: str(saved())), name="dispatch")
    class Conditional(Open): ...

    site.serve(base=Conditional)
    assert site.statuses(HTTP_IF_MATCH='"0"') == [201, 412]


def test_a_port_makes_another_host(site):
    site.serve()
    hosts = "shop.example", "shop.example:443"
    assert [site.send(HTTP_HOST=host, secure=True).status_code for host in hosts] == [201, 422]


def transaction_middleware(get_response):
    return transaction.atomic(get_response)


def test_a_view_without_a_transaction_fails_in_that_of_a_middleware(site, settings):
    settings.MIDDLEWARE = [f"{__name__}.transaction_middleware"]
    site.serve(atomic=False)
    assert without_and_with_key(site) == [201, 500]


@pytest.fixture
def second(site, atomic_requests):
    connections.settings["second"] = dict(connection.settings_dict)
    yield
    connections["second"].close()
    del connections["second"], connections.settings["second"]


def test_a_success_is_withdrawn_if_a_second_database_refuses_its_commit(site, second):
    def handler(_request):
        User.groups.through.objects.using("second").create(user_id=0, group_id=0)
        return Response(status=201)

    site.serve(handler)
    assert site.send().status_code == 500
    assert code_of(site.send()) == (409, "outcome_unknown")
    assert unknown_outcomes.summary().number == 1


@pytest.mark.parametrize("rolls_back", [False, True])
def test_a_success_stays_if_a_second_database_ends_as_the_view_wants(site, second, rolls_back):
    def handler(_request):
        Group.objects.using("second").create(name="row")
        transaction.set_rollback(rolls_back, using="second")
        return Response(status=201)

    site.serve(handler)
    assert (site.statuses(), saved()) == ([201, 201], int(not rolls_back))
