"""Errors that come at the commit, when the view has returned."""

import pytest
from django.contrib.auth.models import Group
from django.db import IntegrityError, OperationalError, connection, transaction
from rest_framework.response import Response

from locks import Lease, LeaseLost, transaction_end
from locks.leases.forced_release import force_release
from operations.models import StoredResponse
from tests.lab.idempotent_site import (
    Open,
    OwnDispatch,
    create,
    elsewhere,
    is_replay,
    save,
    saved,
)

pytestmark = pytest.mark.slow


def conflict(error, _context):
    """The project's exception handler. It reports what it can see of the view's writes."""
    if isinstance(error, IntegrityError | OperationalError | LeaseLost):
        return Response({"error": type(error).__name__, "rows": saved()}, 409)
    return None


HANDLING = {"get_exception_handler": lambda _: conflict}


def wrong_foreign_key(_request=None):
    Group.permissions.through.objects.create(group_id=0, permission_id=0)


def with_hook(handler, hook):
    def run(request):
        transaction.on_commit(hook)
        return handler(request) or create(request)

    return run


@pytest.mark.parametrize("base", [Open, OwnDispatch])
@pytest.mark.parametrize("handler", [wrong_foreign_key, with_hook(wrong_foreign_key, save)])
def test_a_constraint_gets_the_answer_that_it_gets_without_a_key(site, base, handler):
    site.serve(lambda request: handler(request) or create(request), base=base, attributes=HANDLING)
    keyed = site.send()
    assert (keyed.status_code, keyed.json()) == (409, {"error": "IntegrityError", "rows": 0})
    assert not StoredResponse.objects.exists()
    plain = site.send(key=None)
    assert (plain.status_code, plain["Allow"]) == (409, keyed["Allow"])


@pytest.mark.quick
def test_an_error_that_the_project_does_not_handle_is_a_500(site):
    site.serve(lambda request: wrong_foreign_key() or create(request))
    assert (site.send().status_code, saved()) == (500, 0)


@pytest.mark.new_database
def test_a_serialization_failure_reaches_the_handler(site):
    def serializable():
        with connection.cursor() as cursor:
            cursor.execute("SET default_transaction_isolation = serializable")

    def count_and_save():
        with transaction.atomic():
            return saved(), save()

    def handler(_request):
        count_and_save()
        elsewhere(lambda: (serializable(), count_and_save()))
        return Response()

    serializable()
    site.serve(handler, attributes=HANDLING)
    assert site.send().json() == {"error": "OperationalError", "rows": 1}
    connection.close()


@pytest.mark.quick
def test_a_lost_lease_reaches_the_handler(site, either_mode, locks):
    def handler(request):
        with Lease("seat", ttl=30):
            response = create(request)
        force_release("seat", by="test", reason="It seemed stuck")
        return response

    site.serve(handler, attributes=HANDLING)
    assert site.send().json() == {"error": "LeaseLost", "rows": 0}


@pytest.mark.parametrize("until_commit", [True, False])
def test_leases_are_checked_after_the_last_calls_are_stored(site, either_mode, locks, until_commit):
    class LosesLease(transaction_end.Part):
        def prepare(self):
            elsewhere(lambda: force_release("seat", by="test", reason="It seemed stuck"))

    def handler(request):
        with Lease("seat", ttl=30, until_commit=until_commit):
            transaction_end.of(connection).part(LosesLease)
            return create(request)

    site.serve(handler, attributes=HANDLING)
    assert site.send().status_code in (409, 500)  # 500 if ``ATOMIC_REQUESTS`` commits
    assert (saved(), StoredResponse.objects.count()) == (0, 0)


def test_the_error_of_a_hook_stays_a_500_because_the_work_has_committed(site):
    site.serve(with_hook(create, wrong_foreign_key), attributes=HANDLING)
    assert (site.send().status_code, saved()) == (500, 1)
    assert is_replay(site.send())


@pytest.mark.new_database
def test_a_connection_that_is_lost_at_the_commit_stays_a_500(site, monkeypatch):
    commit = connection.commit

    def lose_the_reply():
        monkeypatch.undo()
        commit()
        with connection.cursor() as cursor:
            cursor.execute("SELECT pg_terminate_backend(pg_backend_pid())")

    site.serve(attributes=HANDLING)
    monkeypatch.setattr(connection, "commit", lose_the_reply)
    assert site.send().status_code == 500
    connection.close()
    assert saved() == 1
