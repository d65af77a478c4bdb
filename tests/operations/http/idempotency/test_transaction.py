"""What commits and what rolls back."""

from contextlib import nullcontext, suppress

import pytest
from django.contrib.auth.models import Group
from django.core.cache.backends.db import DatabaseCache
from django.core.management import call_command
from django.db import DatabaseError, connection, transaction
from rest_framework import exceptions
from rest_framework.response import Response
from rest_framework.throttling import UserRateThrottle

from locks import Lease, LeaseHeld
from operations.http.idempotency import request as keyed
from operations.models import Operation, StoredResponse
from tests.lab.idempotent_site import (
    Open,
    OwnDispatch,
    OwnTransaction,
    code_of,
    create,
    elsewhere,
    is_replay,
    save,
    saved,
)

pytestmark = pytest.mark.slow

COUNTING = {"check_throttles": lambda *_: save("count")}
BASES = Open, OwnDispatch, OwnTransaction


def ending_with(outcome):
    """Return a handler that saves a row, and then raises an error or responds with a status."""

    def handler(_request):
        save()
        if isinstance(outcome, int):
            return Response({}, outcome)
        raise outcome

    return handler


def effects(site, **request):
    Group.objects.all().delete()
    return site.send(**request).status_code, saved(), saved("count")


def fail_in_orm():
    Group.objects.create(pk=save().pk)


def fail_in_sql():
    with connection.cursor() as cursor:
        cursor.execute("SELECT 1 / 0")


@pytest.mark.quick
def test_key_rows_calls_and_response_commit_together(site, jobs):
    job = jobs.declare()(welcome)
    tables, seen = (Group, Operation, StoredResponse), []

    def handler(request):
        jobs.call(job, save().pk)
        seen.append(elsewhere(lambda: [each.objects.count() for each in tables]))
        return Response({}, 201 if len(seen) > 1 else 503)

    site.serve(handler)
    assert site.statuses(3) == [503, 201, 201]
    assert seen == [[0, 0, 0]] * 2
    assert [each.objects.count() for each in tables] == [1, 1, 1]
    jobs.work()
    assert Operation.objects.values_list("state", "owner").get() == ("done", None)


def welcome(pk: int):
    return Group.objects.get(pk=pk).name


@pytest.mark.parametrize("base", BASES)
def test_a_refusal_has_the_effects_that_it_has_without_a_key(site, either_mode, base):
    for outcome in (400, exceptions.PermissionDenied, 307, 308):
        for mark in (lambda view: view), transaction.non_atomic_requests:
            view = site.serve(ending_with(outcome), base=base, attributes=COUNTING, atomic=True)
            site.route(mark(view))
            status, rows, _ = found = effects(site)
            assert found == effects(site, key=None), (outcome, mark)
            assert StoredResponse.objects.all().delete()[0] == (rows if status >= 400 else 0)


@pytest.mark.parametrize("base", BASES)
def test_a_refusal_by_a_guard_keeps_its_count_as_without_a_key(site, atomic_requests, base):
    def refuse(*_):
        save("count")
        raise exceptions.Throttled

    view = site.serve(base=base, attributes={"check_throttles": refuse}, atomic=True)
    site.route(transaction.non_atomic_requests(view))
    assert effects(site) == effects(site, key=None) == (429, 0, int(base is not OwnTransaction))


@pytest.mark.quick
@pytest.mark.parametrize("base", BASES)
def test_a_failure_rolls_back_the_handler_but_not_the_throttle(site, either_mode, base):
    for outcome in (503, exceptions.APIException, ConnectionError):
        site.serve(ending_with(outcome), base=base, attributes=COUNTING)
        status, _, counted = effects(site, key=None)
        assert effects(site) == (status, 0, counted), outcome
        assert not StoredResponse.objects.exists()


@pytest.mark.new_database
def test_a_throttle_on_the_database_cache_counts_requests_that_end_with_5xx(site, either_mode):
    class Twice(UserRateThrottle):
        cache, rate = DatabaseCache("throttles", {}), "2/day"

    call_command("createcachetable", "throttles")
    for base in BASES:
        Twice.cache.clear()
        site.serve(ending_with(503), base=base, attributes={"throttle_classes": [Twice]})
        assert (site.statuses(3), saved()) == ([503, 503, 429], 0), base


@pytest.mark.parametrize("base", BASES)
def test_a_response_that_cannot_be_rendered_is_a_failure(site, either_mode, base):
    site.serve(lambda _: Response(save()), base=base)
    assert effects(site) == (500, 0, 0)
    site.serve(base=base)
    assert (site.statuses(), saved()) == ([201, 201], 1)


def test_a_transaction_from_initial_to_finalize_response_fits_inside(site):
    statuses = []

    class RowSecurity(Open):
        def initial(self, request):
            super().initial(request)
            self.block = transaction.atomic()
            self.block.__enter__()

        def finalize_response(self, request, response):
            statuses.append(response.status_code)
            self.block.__exit__(None, None, None)
            return super().finalize_response(request, response)

    site.serve(base=RowSecurity)
    assert (site.statuses(), saved(), connection.in_atomic_block) == ([201, 201], 1, False)
    assert statuses == [201, 409]


@pytest.mark.parametrize("base", BASES)
def test_a_dry_run_keeps_its_response_and_leaves_the_key_unused(site, either_mode, base, caplog):
    def handler(request):
        response = create(request)
        transaction.set_rollback(True)
        return response

    site.serve(handler, base=base)
    assert (effects(site), StoredResponse.objects.count()) == ((201, 0, 0), 0)
    assert "view_rolled_back" not in caplog.text


@pytest.mark.parametrize("fail", [fail_in_orm, fail_in_sql])
@pytest.mark.parametrize("base", [Open, OwnTransaction])
def test_a_caught_database_error_is_no_success(site, either_mode, base, fail, caplog):
    def handler(request):
        save()
        with suppress(DatabaseError), savepoint():
            fail()
        return then(request)

    site.serve(handler, base=base)
    savepoint = nullcontext
    endings = {lambda _: Response(): 500, lambda _: Response(status=409): 409, create: 500}
    for then, status in endings.items():  # noqa: B007
        caplog.clear()
        assert effects(site) == (status, 0, 0)
        assert "@idempotent(atomic=False)" in caplog.text
    savepoint = transaction.atomic
    assert effects(site) == (201, 2, 0)


def test_a_lost_connection_leaves_nothing(site):
    def handler(request):
        response, pid = create(request), connection.connection.info.backend_pid
        elsewhere(lambda: connection.cursor().execute(f"SELECT pg_terminate_backend({pid}, 60000)"))
        return response

    site.serve(handler)
    assert effects(site) == (500, 0, 0)
    site.serve()
    assert effects(site) == (201, 1, 0)


def test_the_repeat_gets_the_success_if_a_commit_hook_fails(site, either_mode):
    site.serve(lambda request: transaction.on_commit(lambda: 1 / 0) or create(request))
    assert (site.statuses(), saved()) == ([500, 201], 1)


@pytest.mark.parametrize(
    ("until_commit", "is_guarded"),
    [(True, True), (False, True), (False, False)],
    ids=["default", "not until commit", "control"],
)
def test_a_lease_lasts_until_the_commit(
    site, either_mode, locks, monkeypatch, until_commit, is_guarded
):
    if not is_guarded:
        monkeypatch.setattr(keyed, "keyed_request", nullcontext)
    seen = []

    def is_free():
        with suppress(LeaseHeld), Lease("stock", ttl=600):
            return True
        return False

    def handler(request):
        transaction.on_commit(lambda: seen.append(elsewhere(is_free)))
        for _ in range(2):
            with Lease("stock", ttl=600, until_commit=until_commit):
                save()
        seen.append(elsewhere(is_free))
        return Response({}, 201 if len(seen) > 1 else 503)

    site.serve(handler)
    assert site.statuses() == [503, 201]
    assert seen == [not is_guarded, not is_guarded, True]


@pytest.mark.quick
def test_without_a_transaction_the_key_commits_first(site):
    def handler(_request):
        early = elsewhere(site.send)
        assert (code_of(early), early["Retry-After"]) == ((409, "request_in_progress"), "1")
        assert early.json()["started_at"] in early.json()["detail"]
        return Response(connection.in_atomic_block)

    site.serve(handler, atomic=False)
    assert site.send().json() is False
    assert is_replay(site.send())


@pytest.mark.parametrize("outcome", [503, exceptions.APIException, ConnectionError])
def test_without_a_transaction_a_failed_view_never_runs_again(site, outcome):
    site.serve(ending_with(outcome), atomic=False)
    assert site.send().status_code >= 500
    repeat = site.send()
    assert (code_of(repeat), "Retry-After" in repeat, saved()) == (
        (409, "outcome_unknown"),
        False,
        1,
    )


def test_without_a_transaction_a_refusal_frees_the_key(site):
    site.serve(ending_with(exceptions.ValidationError), atomic=False)
    assert (site.statuses(), saved()) == ([400, 400], 2)


def test_without_a_transaction_a_success_is_sent_even_if_it_cannot_be_stored(site):
    site.serve(lambda _: connection.connection.close() or Response(), atomic=False)
    assert site.send().status_code == 200
    connection.close()
    assert code_of(site.send()) == (409, "request_in_progress")


def test_under_atomic_requests_only_a_marked_view_runs_without_a_transaction(site, atomic_requests):
    site.serve(atomic=False)
    assert "non_atomic_requests" in str(site.send().exc_info[1])
    assert saved() == 0
    view = site.serve(lambda _: Response(connection.in_atomic_block))
    site.route(transaction.non_atomic_requests(view))
    assert site.send().json() is False


def test_the_refusal_of_atomic_false_names_middleware(site, settings):
    settings.MIDDLEWARE = ["django.db.transaction.atomic"]
    site.route(transaction.non_atomic_requests(site.serve(atomic=False)))
    assert "If middleware" in str(site.send().exc_info[1])
    assert saved() == 0
