"""What a request stores, logs and counts for support."""

import logging
import uuid
from contextvars import copy_context
from functools import partial

import pytest
from django.core.management import call_command
from django.db import connection, transaction
from django.db.models.functions import Now
from django.test.utils import CaptureQueriesContext
from django.urls import clear_url_caches, path
from rest_framework.response import Response

from operations.api import idempotent
from operations.calling.submission import calls_of_request
from operations.models import Operation, StoredResponse
from operations.observability import process_counts
from tests.lab.idempotent_site import (
    Open,
    OwnTransaction,
    code_of,
    elsewhere,
    is_replay,
)

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("base", [Open, OwnTransaction])
def test_repeats_are_counted_in_the_row_and_refusals_are_not(site, either_mode, base):
    site.serve(base=base, scope=lambda _: "north")
    site.statuses(3, path="/act?via=mail")
    site.send("[]", path="/act?via=mail")
    row = StoredResponse.objects.get()
    assert (row.method, row.path, row.scope, row.repeats) == ("POST", "/act", "north", 2)
    assert row.created_at < row.ended_at < row.repeated_at


def test_a_repeat_does_not_wait_to_be_counted(site):
    site.serve()
    site.send()
    with transaction.atomic():
        StoredResponse.objects.select_for_update().get()
        assert is_replay(elsewhere(site.send))


@pytest.mark.quick
def test_a_first_request_has_two_statements_and_a_hot_update(site):
    def handler(_request):
        transaction.on_commit(lambda: None)
        return Response()

    def hot_updates():
        with connection.cursor() as cursor:
            cursor.execute(
                "SELECT pg_stat_get_xact_tuples_hot_updated('operations_storedresponse'::regclass)"
            )
            return cursor.fetchone()[0]

    site.serve(handler)
    with transaction.atomic():
        before = hot_updates()
        with CaptureQueriesContext(connection) as queries:
            site.send()
            # The update does not pass Django's cursor.
            assert sum("storedresponse" in each["sql"] for each in queries) == 1
        assert hot_updates() == before + 1


@pytest.mark.parametrize(
    ("route", "sent", "stored"),
    [
        ("invitations/<token>/accept", "/invitations/a1b2/accept", "/invitations/[hidden]/accept"),
        ("orders/<int:pk>/pay", "/orders/7/pay", "/orders/7/pay"),
        ("notes/<slug>", "/notes/a%00b", "/notes/a\\x00b"),
    ],
)
def test_the_stored_path_has_no_secret(site, route, sent, stored):
    view = idempotent(atomic=True)(type("View", (Open,), {"post": lambda *_, **__: Response()}))
    site.urlpatterns = [path(route, view.as_view())]
    clear_url_caches()
    assert site.send(path=sent).status_code == 200
    assert StoredResponse.objects.get().path == stored


@pytest.mark.quick
def test_the_text_of_a_line_has_the_key_and_refusals_are_counted(site, caplog, monkeypatch):
    counted = []
    monkeypatch.setattr(process_counts, "add", counted.extend)
    caplog.set_level(logging.INFO, "operations")
    site.serve()
    for body, key in (("{}", "k-1"), ("{}", "k-1"), ("[]", "k-1"), ("{}", "a,b")):
        site.send(body, key=key)
    assert [each.getMessage() for each in caplog.records if each.name.startswith("operations")] == [
        "request_replayed: idempotency_key=k-1 status=201",
        "request_refused: idempotency_key=k-1 code=idempotency_key_reused status=422",
        "request_refused: code=idempotency_key_invalid status=400",
    ]
    codes = [series[-1] for series in counted if series[0] == "sekali_requests_refused_total"]
    assert codes == ["idempotency_key_reused", "idempotency_key_invalid"]


def test_without_a_transaction_each_call_is_stored_as_it_is_made(site, jobs):
    seen = []

    @jobs.declare()
    def job(): ...

    def look():
        seen.append(set(elsewhere(lambda: StoredResponse.objects.get().calls)))

    def handler(_request):
        jobs.call(job)
        look()
        with transaction.atomic():
            transaction.on_commit(look)
            jobs.call(job)
            # Neither a repeat nor another thread of the view waits for this transaction.
            elsewhere(partial(copy_context().run, jobs.call, job))
            jobs.call(job)
            return Response(code_of(elsewhere(site.send)))

    site.serve(handler, atomic=False)
    assert site.send().json() == [409, "request_in_progress"]
    calls = list(Operation.objects.order_by("seq").values_list("id", flat=True))
    assert (len(calls), seen) == (4, [{calls[0]}, set(calls)])


@pytest.mark.parametrize("setting", ["TRANSACTION READ ONLY", "LOCAL search_path = nowhere"])
def test_noting_a_call_does_not_disturb_the_views_transaction(site, setting):
    def handler(_request):
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute(f"SET {setting}")
            calls_of_request.get().add(id)
            cursor.execute("SELECT 1")
        return Response(StoredResponse.objects.get().calls)

    id = uuid.uuid4()
    site.serve(handler, atomic=False)
    assert site.send().json() == [str(id)]


@pytest.mark.parametrize("status", [201, 400, 500])
def test_a_request_whose_key_was_freed_leaves_its_successor_alone(site, status):
    runs = []

    def handler(_request):
        runs.append(1)
        if len(runs) > 1:
            return Response("second")
        StoredResponse.objects.all().delete()
        elsewhere(site.send)
        return Response("first", status)

    site.serve(handler, atomic=False)
    assert [site.send().json() for _ in range(2)] == ["first", "second"]
    assert len(runs) == 2


def test_a_checked_request_is_no_longer_in_progress(site):
    site.serve(lambda _: Response(status=500), atomic=False)
    site.send()
    StoredResponse.objects.update(status=None)
    assert code_of(site.send()) == (409, "request_in_progress")
    StoredResponse.objects.update(checked_at=Now())
    assert code_of(site.send()) == (409, "outcome_unknown")


@pytest.mark.parametrize("status", [500, 502, 503])
def test_a_failed_request_is_listed_with_the_status_that_its_client_got(site, status, capsys):
    site.serve(lambda _: Response(status=status), atomic=False)
    assert site.statuses() == [status, 409]
    call_command("sekali", "requests", "unknown")
    assert f"{status} unknown" in capsys.readouterr().out
