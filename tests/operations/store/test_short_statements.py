"""The short claim and ending do what the general ones do, or nothing."""

from dataclasses import replace

import psycopg
import pytest
from django.db import connection, transaction
from django.db.models.functions import Now

from operations.errors import ClaimLost
from operations.models import Attempt, KindControl, Operation
from operations.store.claiming.claims import ClaimRequest
from operations.store.database import RowLocked, persistently
from operations.store.ending import settlement
from operations.store.ending.ending_types import Done, Refusal, Retry
from tests.lab.accepting import accept
from tests.operations.store.steps import FAILURE, RETENTION, claim, state_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]

REQUEST = ClaimRequest("scripted.local", "n/1.1#a", fifo=False)


def stored(rows):
    """Return a row's values, with only the presence of those that differ for each call."""
    [row] = rows.values()
    own = ("id", "seq", "epoch", "operation_id", "not_before")
    return {k: v is None if k in own or k.endswith("_at") else v for k, v in row.items()}


@pytest.mark.parametrize("is_last", [False, True])
@pytest.mark.parametrize("ending", [Done({"n": 1}), Refusal("no", "No."), Retry(FAILURE, 60)])
def test_both_store_the_same(ending, is_last):
    short, general = accept(publish=False), accept(publish=False)
    for row in (REQUEST.if_new(short, wait=1), REQUEST.first_of([general])[1]):
        assert (row.attempts, row.prior_epoch, state_of(row.id)) == (1, None, "running")
        options = {"is_last": is_last, "may_have_key": row.id == general}
        with transaction.atomic():
            settlement.settle(row, ending, retention=RETENTION, **options)
    for rows, name in ((Operation.objects, "id"), (Attempt.objects, "operation_id")):
        assert stored(rows.filter(**{name: short})) == stored(rows.filter(**{name: general}))


@pytest.mark.parametrize(
    "change",
    [
        {"resource": "r"},
        {"epoch": 1},
        {"kind": "other"},
        {"not_before": Now() + RETENTION},
        {"expires_at": Now()},
    ],
    ids=lambda change: next(iter(change)),
)
def test_the_short_claim_leaves_any_other_call(change):
    id = accept(publish=False)
    Operation.objects.update(**change)
    assert REQUEST.if_new(id, wait=1) is None
    assert state_of(id) == "pending"


@pytest.mark.parametrize("control", [{"paused": True}, {"max_running": 5}])
def test_the_short_claim_passes_no_control(control):
    id = accept(publish=False)
    KindControl.objects.create(kind=REQUEST.kind, **control)
    assert REQUEST.if_new(id, wait=1) is None
    KindControl.objects.all().delete()
    assert REQUEST.if_new(id, wait=1)
    assert REQUEST.if_new(id, wait=1) is None


def test_the_short_claim_gives_up_on_a_locked_row():
    id = accept(publish=False)
    with psycopg.connect(**connection.get_connection_params()) as other:
        other.execute("SELECT FROM operations_operation FOR UPDATE")
        with pytest.raises(RowLocked):
            persistently(lambda: REQUEST.if_new(id, wait=0.005))
    assert REQUEST.if_new(id, wait=1)


@pytest.mark.parametrize("is_last", [False, True])
def test_the_short_ending_needs_the_claim(is_last):
    row = claim(accept(publish=False)).row
    stale = replace(row, epoch=row.epoch - 1)
    with pytest.raises(ClaimLost):
        settlement.settle(
            stale, Done(None), retention=RETENTION, is_last=is_last, may_have_key=False
        )
    assert (state_of(row.id), Attempt.objects.count()) == ("running", 0)
