"""Whether a request to an ``@idempotent`` view has arrived, even if it started no task."""

from datetime import UTC, datetime

import pytest
from django.contrib.auth.models import User
from django.core.management import CommandError, call_command
from django.test import override_settings
from rest_framework.response import Response

from operations.admin import IdempotencyRecordAdmin, OperationAdmin
from operations.models import StoredResponse
from tests.lab.idempotent_site import IdempotentSite
from tests.operations.admin.call_pages import LIST
from tests.operations.operators.dead_letters.pages import read

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]

KEYS = "/admin/operations/idempotencyrecord/"
KNOWN = "A request with this key is known"


@pytest.fixture
def send(settings):
    def send(user=None):
        with override_settings(ROOT_URLCONF=site, MIDDLEWARE=[]):
            assert site.send(key="weight-1", user=user or site.user).status_code == 201
        StoredResponse.objects.update(created_at=datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC))

    settings.TIME_ZONE = "UTC"
    site = IdempotentSite()
    site.serve(lambda _: Response("the-body", 201, headers={"Location": "the-header"}))
    return send


@pytest.mark.parametrize(("address", "model"), [(LIST, "operation"), (KEYS, "idempotencyrecord")])
def test_a_search_says_when_a_request_arrived_and_its_status(staff, send, address, model):
    send()
    viewer = staff(f"view_{model}")
    page = read(viewer, f"{address}?q=weight-1")
    for text in (KNOWN, "2026-01-02 03:04:05 UTC", "status 201"):
        assert text in page
    for text in ("the-body", "the-header", "Enter one whole value"):
        assert text not in page
    assert KNOWN not in read(viewer, f"{address}?q=weight-2")
    assert staff().get(f"{address}?q=weight-1").status_code == 403


@pytest.mark.parametrize(
    ("address", "pages"), [(LIST, OperationAdmin), (KEYS, IdempotencyRecordAdmin)]
)
def test_a_list_that_a_project_has_restricted_reveals_no_request(
    chief, send, monkeypatch, address, pages
):
    send()
    assert KNOWN in read(chief, f"{address}?q=weight-1")
    monkeypatch.setattr(pages, "get_queryset", lambda own, _: own.model.objects.filter(scope="a"))
    assert KNOWN not in read(chief, f"{address}?q=weight-1")


def test_the_list_of_records_says_which_keys_it_leaves_out(chief):
    assert "@idempotent" in read(chief, KEYS)


def test_the_command_names_the_request_and_still_fails(send):
    send()
    with pytest.raises(CommandError, match=f"{KNOWN}.*03:04:05 UTC.*status 201") as raised:
        call_command("sekali", "calls", "show", "weight-1", "--json")
    assert raised.value.returncode == 1
    StoredResponse.objects.update(status=None)
    with pytest.raises(CommandError, match="is running or was lost"):
        call_command("sekali", "calls", "show", "weight-1")
    with pytest.raises(CommandError, match=r"idempotency key\.$"):
        call_command("sekali", "calls", "show", "weight-2")


def test_only_the_newest_requests_with_a_shared_key_are_named(chief, send):
    for number in range(7):
        send(User.objects.create(username=f"user-{number}"))
    page = read(chief, f"{KEYS}?q=weight-1")
    assert (page.count(KNOWN), "Older requests" in page) == (5, True)
