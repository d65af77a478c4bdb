"""The quicker statements for the call of an endpoint do what the general ones do."""

import uuid
from datetime import datetime, timedelta

import pytest
from django.contrib.auth import get_user_model

from operations.models import IdempotencyRecord, KindControl, Operation
from operations.store.accepting import acceptance

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("db")]
KIND = "celery:export"


def stored(key, owner=None, **options):
    """Accept a call, and return its row with relative times; None if nothing was inserted."""
    columns = {"id": uuid.uuid4(), "kind": KIND, "resource": "", "payload_revision": 1}
    columns |= {"fingerprint": "f", "fingerprint_version": 2, "retention": timedelta(days=1)}
    columns |= {"queue": "exports", "deployment": "here", "send": True, **options}
    accepted = acceptance.accept(owner=owner, key=key, payload={}, precondition=None, **columns)
    if accepted is None:
        return None
    row = Operation.objects.values().get(pk=accepted["id"]) | {"sent": accepted["sent"]}
    return {
        name: value - row["created_at"] if isinstance(value, datetime) else value
        for name, value in row.items()
        if name not in ("id", "seq")
    }


@pytest.mark.parametrize(
    ("control", "options", "is_sent"),
    [
        ({}, {}, True),
        ({}, {"has_rate": True}, False),
        ({}, {"run_after": timedelta(hours=1)}, False),
        ({"max_running": 1}, {}, False),
        ({"accepting": False}, {}, None),
    ],
)
def test_both_statements_agree_behind_a_waiting_call(control, options, is_sent):
    stored("waiting", send=False)
    KindControl.objects.create(kind=KIND, **control)
    row = stored("expected", expects_new_key=True, **options)
    assert row == stored("general", **options)
    assert (row and row["sent"]) is is_sent
    assert stored("expected", expects_new_key=True, **options) is None


@pytest.mark.parametrize("has_owner", [False, True])
@pytest.mark.parametrize("scope", ["", "tenant"])
def test_a_key_that_was_expected_to_be_new_is_found_and_counted(has_owner, scope):
    owner = get_user_model().objects.create(username="exporter").pk if has_owner else None
    stored("known", owner, scope=scope)
    search = {"owner": owner, "kind": KIND, "key": "known", "scope": scope, "expects_new_key": True}
    for other in ("key", "kind", "scope"):
        assert acceptance.find_by_key(**search | {other: "other"}) is None
    assert acceptance.find_by_key(**search).operation["id"] == Operation.objects.get().pk
    assert IdempotencyRecord.objects.get().replays == 1
