"""A 4xx uses up its key if the view's writes commit."""

from contextlib import suppress

import pytest
from celery.contrib.django.task import DjangoTask
from django.contrib.auth.models import Group, User
from django.core.exceptions import PermissionDenied
from django.db import IntegrityError, connection, transaction
from django.http import Http404, HttpResponse
from django.test import TestCase
from rest_framework import exceptions
from rest_framework.response import Response

from locks import Lease
from operations.api import idempotent
from operations.models import Operation, Requests, StoredResponse
from tests.lab.idempotent_site import (
    Open,
    OwnDispatch,
    OwnTransaction,
    code_of,
    is_replay,
    save,
    saved,
)

pytestmark = pytest.mark.slow

LONG = "k" * 32


def refusing_after(work, status=400, headers=None):
    def handler(_request):
        work()
        return Response({"rows": saved()}, status, headers=headers)

    return handler


def raising_after_save(error):
    def handler(_request):
        save()
        raise error

    return handler


@pytest.mark.quick
@pytest.mark.parametrize("base", [Open, OwnDispatch, OwnTransaction])
def test_the_error_is_replayed_and_a_correction_is_refused(site, either_mode, base):
    site.serve(refusing_after(save), base=base)
    first, repeat = site.send(), site.send()
    assert (repeat.status_code, repeat.content, is_replay(repeat)) == (400, first.content, True)
    assert (code_of(site.send("[]")), saved()) == ((422, "idempotency_key_reused"), 1)
    assert (Requests.objects.get().state, Requests.objects.get().has_response) == ("rejected", True)


def test_a_raised_error_uses_the_key_only_if_it_rolls_nothing_back(site, either_mode):
    site.serve(raising_after_save(exceptions.ValidationError("No.")))
    rows = int(not connection.settings_dict["ATOMIC_REQUESTS"])
    assert (site.statuses(), saved(), StoredResponse.objects.count()) == ([400, 400], rows, rows)


@pytest.mark.parametrize(("error", "status"), [(Http404, 404), (PermissionDenied, 403)])
def test_the_duplicate_of_a_plain_views_exception_gets_its_status(site, error, status):
    site.handler403 = site.handler404 = lambda _request, **_: HttpResponse(status=status)
    site.route(idempotent(atomic=True)(raising_after_save(error)))
    assert (site.statuses(key=LONG), saved()) == ([status, status], 1)


def write_in_function():
    with connection.cursor() as cursor:
        cursor.execute("DO $$ BEGIN INSERT INTO auth_group (name) VALUES ('row'); END $$")


def test_a_write_in_a_function_counts(site):
    site.serve(refusing_after(write_in_function))
    assert (site.statuses(), saved()) == ([400, 400], 1)


@pytest.mark.parametrize("method", ["delay", "delay_on_commit"])
def test_a_call_counts(site, durable_app, method):
    @durable_app.task(shared=False, base=DjangoTask)
    def charge(): ...

    site.serve(refusing_after(getattr(charge, method)))
    assert (site.statuses(), Operation.objects.count()) == ([400, 400], 1)


def roll_back_a_write():
    with suppress(IntegrityError), transaction.atomic():
        Group.objects.create(pk=save().pk)


def lock_a_row():
    User.objects.select_for_update().get()


def hold_a_lease():
    with Lease("stock", ttl=600):
        saved()


def update_no_row():
    Group.objects.filter(name="missing").update(name="found")


def update_no_row_under_a_lease():
    with Lease("stock", ttl=600):
        update_no_row()


def executing(sql):
    def execute():
        with connection.cursor() as cursor:
            cursor.execute(sql)

    return execute


@pytest.mark.parametrize(
    "work",
    [
        *(saved, roll_back_a_write, lock_a_row, hold_a_lease),
        *(update_no_row, update_no_row_under_a_lease),
        executing("\n delete from AUTH_GROUP where false;"),
    ],
)
def test_an_error_without_writes_leaves_the_key_free(site, either_mode, locks, work):
    site.serve(refusing_after(work))
    assert site.send().status_code == 400
    site.serve()
    assert (site.send("[]").status_code, connection.execute_wrappers) == (201, [])


@pytest.mark.parametrize("base", [Open, OwnDispatch, OwnTransaction])
def test_rows_of_an_earlier_request_are_not_taken_for_an_empty_updates(site, base):
    site.serve(base=base)
    site.send(key="earlier")
    site.serve(refusing_after(update_no_row), base=base)
    assert [is_replay(site.send()) for _ in range(2)] == [False, False]


@pytest.mark.parametrize(
    "write",
    [
        save,
        write_in_function,
        executing("DELETE FROM auth_group WHERE false; INSERT INTO auth_group VALUES (0, 'row')"),
        executing("CALL pg_temp.save()"),
    ],
)
def test_an_update_of_no_row_hides_no_other_write_to_its_table(site, write):
    executing("""CREATE OR REPLACE PROCEDURE pg_temp.save() LANGUAGE sql
        AS $$ INSERT INTO auth_group (name) VALUES ('row') $$""")()
    site.serve(refusing_after(lambda: (write(), update_no_row())))
    assert (site.statuses(), saved(), StoredResponse.objects.count()) == ([400, 400], 1, 1)


@pytest.mark.parametrize("base", [Open, OwnDispatch])
def test_the_write_of_a_throttle_leaves_the_key_free(site, base):
    site.serve(refusing_after(saved), base=base, attributes={"check_throttles": lambda *_: save()})
    assert (site.send().status_code, saved(), StoredResponse.objects.count()) == (400, 1, 0)


@pytest.mark.parametrize(("status", "headers"), [(401, None), (429, {"Retry-After": "1"})])
def test_an_error_that_asks_for_a_resend_leaves_the_key_free(site, status, headers):
    site.serve(refusing_after(save, status, headers))
    assert (site.statuses(), saved()) == ([status, status], 2)


@pytest.mark.parametrize(
    ("work", "is_used"), [(saved, False), (update_no_row, False), (save, True)]
)
def test_the_rows_of_a_test_case_are_not_taken_for_the_views(site, work, is_used):
    site.serve(refusing_after(work))
    blocks = TestCase._enter_atomics()
    try:
        save()
        assert [is_replay(site.send()) for _ in range(2)] == [False, is_used]
    finally:
        TestCase._rollback_atomics(blocks)


def test_a_header_names_the_problem_under_the_projects_own_error_format(site):
    def own_format(error, _context):
        return Response({"success": False}, error.status_code)

    attributes = {"get_exception_handler": lambda _: own_format}
    site.serve(refusing_after(save, 502), atomic=False, attributes=attributes)
    first, repeat = site.send(), site.send()
    assert (repeat.json(), repeat["Sekali-Problem"]) == ({"success": False}, "outcome_unknown")
    assert "Sekali-Problem" not in first
