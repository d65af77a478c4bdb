"""The kinds of the mixed work. Each operation that is done has one effect."""

import time
import uuid
from datetime import timedelta

from operations import Handle, Refused, operation
from operations.definitions import registry
from operations.engine.enqueueing import Enqueuer
from operations.models import Operation
from operations.store.database import execute, fetch_all
from tests.failure_lab.bad_jobs import CULPRIT
from tests.lab.scripted.models import Effect

ALONE, SHARED, LIMITED = "mixed.alone", "mixed.shared", "mixed.limited"
RATED, KEYED, SCARCE = "mixed.rated", "mixed.keyed", "mixed.scarce"
LONG, UNIQUE, RECEIVER = "mixed.long", "mixed.unique", "mixed.receiver"
DEBOUNCED, SCHEDULED = "mixed.debounced", "mixed.scheduled"
BATCHED = "mixed.batched"

CONCURRENCY = 3
#: What an operator sets for ``LIMITED``.
LIMITS = {"max_running": 2, "rate": 4}
#: The most starts for each key, and in how many seconds.
RATES = {RATED: (3, 1), KEYED: (2, 1), SCARCE: (4, 60), LIMITED: (LIMITS["rate"], 1)}
DEBOUNCE, MAX_DELAY = timedelta(seconds=1), timedelta(seconds=3)
#: Instead of seconds: work until ``lab_gate`` has a row.
UNTIL_THE_GATE_OPENS = -1
#: A long handler holds this advisory lock once it has merged and signalled.
HAS_MERGED = 43


def declare():
    """A function, so that an import leaves no kinds behind for other tests."""
    patient, on = {"time_limit": 100}, {"resource": "{on}"}
    for name, handler, options in (
        (ALONE, work, on),
        (
            SHARED,
            share,
            {"concurrency": CONCURRENCY, "atomic": False} | on | patient,
        ),
        (LIMITED, work, {}),
        (RATED, work, {"rate": "3/s"}),
        (KEYED, work, {"rate": "2/s", "rate_key": "{on}"}),
        # Its period outlasts a wipe. What exceeds the rate expires, or a run would never drain.
        (SCARCE, work, {"rate": "4/m", "rate_key": "{on}", "expires": timedelta(seconds=3)}),
        (LONG, hold_a_transaction, patient),
        (UNIQUE, read_calls, {"unique": "{on}"}),
        (RECEIVER, receive, {"atomic": False}),
        (DEBOUNCED, read_calls, {"unique": "{on}", "debounce": DEBOUNCE, "max_delay": MAX_DELAY}),
        (SCHEDULED, tell_tick, {}),
        (BATCHED, take_a_batch, {"batch": 4, "batch_wait": 0.3, "max_retries": 0}),
    ):
        operation(name, queue="scripted.local", **options)(handler)


def of(name):
    return Enqueuer(registry.get(name))


def call(enqueuer, on):
    """Enqueue, and note which operation stands for the call. Use it in a transaction."""
    (noted,) = fetch_all("INSERT INTO lab_calls DEFAULT VALUES RETURNING number", {})
    id = enqueuer.enqueue(on, noted["number"]).id
    execute("UPDATE lab_calls SET operation = %(id)s WHERE number = %(number)s", noted | {"id": id})


def work(claim, on: str = "", seconds: float = 0) -> None:
    _spend(seconds)
    _make_effect(claim)


def share(claim, on: str, seconds: float = 0) -> None:
    _spend(seconds)
    _finish(claim, None)


def hold_a_transaction(claim, values: list[str], receiver: uuid.UUID, seconds: float) -> None:
    """Merges into ``unique`` operations and sends a signal, and only then does its work."""
    for value in values:
        call(of(UNIQUE), value)
    Handle(receiver).signal("go", claim.epoch)
    execute(f"SELECT pg_advisory_xact_lock_shared({HAS_MERGED})", {})
    work(claim, seconds=seconds)


def read_calls(claim, on: str, number: int = 0) -> dict:
    """Tells whose arguments it got, and which of its calls it can see."""
    sql = "SELECT number FROM lab_calls WHERE operation = %(id)s ORDER BY number"
    seen = [row["number"] for row in fetch_all(sql, {"id": claim.id})]
    _make_effect(claim)
    return {"number": number, "seen": seen}


def receive(claim) -> None:
    _finish(claim, claim.wait_for("go"))


def tell_tick(claim, revision: int) -> list:
    _make_effect(claim)
    return [claim.scope, claim.scheduled_for.isoformat(), revision]


def take_a_batch(label: list[str]) -> list[str]:
    """Each item is a label of its own. The checker expects that of a culprit to end as dead."""
    own = Operation.objects.filter(kind=BATCHED, payload__label__in=label)
    Effect.objects.bulk_create(Effect(operation_id=one.id, epoch=one.epoch or 0) for one in own)
    time.sleep(0.1)  # so that faults meet it
    if CULPRIT in label:
        raise ValueError("An item is poisoned.")
    if any(each.startswith("refused") for each in label):
        raise Refused("poisoned")
    return label


def _spend(seconds):
    if seconds != UNTIL_THE_GATE_OPENS:
        time.sleep(seconds)
        return
    while not fetch_all("SELECT true FROM lab_gate", {}):
        time.sleep(0.2)


def _make_effect(claim):
    Effect.objects.create(operation_id=claim.id, epoch=claim.epoch)


def _finish(claim, result):
    with claim.fenced():
        _make_effect(claim)
        claim.finish(result)
