"""The data migrations, on rows in the formats that they convert."""

import json
from datetime import timedelta
from importlib import import_module
from itertools import count
from pkgutil import resolve_name
from uuid import uuid4

import pytest
from django.contrib.auth.models import User
from django.db.models.functions import Now
from django.utils import timezone

from operations import models
from operations.calling.handles import Handle, Progress
from operations.definitions import encoding, step_secrets
from operations.formats.celery_kinds import of_task
from operations.formats.stored_call import StoredCall
from operations.models import IdempotencyRecord, KindControl, Operation, Pause, Step
from operations.store.controls.pause_set import key_of
from operations.store.database import execute
from operations.store.ending import stored_wait
from operations.store.running import stored_errors
from tests.lab.data_migrations import convert

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("database")]

QUEUES, PATHS = "0095_one_kind_per_task", "0096_class_paths"
NEW, OLD = "celery:shop.ship", "celery:shop.ship@urgent"
NOW, HOUR = timezone.now(), timedelta(hours=1)
_numbers = count(1)


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr(import_module(f"operations.migrations.{QUEUES}"), "BATCH", 2)


def call(kind, task="shop.ship", queue="urgent", **columns):
    route = {"exchange": "", "routing_key": queue} if queue else {}
    payload = StoredCall.payload_of([], {}, {"task": task, "delivery_info": route})
    times = dict.fromkeys(("not_before", "due_at", "created_at"), NOW)
    values = {"payload": payload, "payload_revision": 1, "state": "pending", **times, **columns}
    return Operation.objects.create(id=uuid4(), seq=next(_numbers), kind=kind, **values)


def values(model, *names):
    return list(model.objects.order_by(*names).values_list(*names))


@pytest.mark.parametrize(
    "task", ["shop.ship", "shop.ship@v2", "shop.liefern.groß", "s" * 90, "s" * 99]
)
def test_calls_of_a_further_queue_get_the_name_of_their_task(task):
    own = call(of_task(task), task, queue="celery")
    others = [call(of_task(f"{task}@urgent"), task) for _ in range(4)]
    for _ in range(2):  # as after an interruption
        convert(QUEUES)
        stored = {row.pk: (row.kind, row.queue) for row in Operation.objects.all()}
        assert stored == {own.pk: (own.kind, None)} | {
            row.pk: (own.kind, "urgent") for row in others
        }


def test_an_operation_with_such_a_name_keeps_it():
    call("shop.ship@urgent")
    convert(QUEUES)
    assert values(Operation, "kind") == [("shop.ship@urgent",)]


def schedule(kind, **columns):
    values = {"payload": {}, "payload_revision": 1, "priority": 0, "next_at": NOW, **columns}
    return models.StoredSchedule.objects.create(name=str(uuid4()), kind=kind, **values)


def test_a_schedule_and_its_calls_keep_their_queue():
    rows = [made := call(OLD, queue=""), schedule(OLD, payload=made.payload)]
    convert(QUEUES)
    for row in rows:
        row.refresh_from_db()
        assert (row.kind, StoredCall(row.payload).queue) == (NEW, "urgent")


@pytest.mark.parametrize("has_owner", [True, False])
def test_a_key_or_unique_value_under_both_names_loses_no_call(has_owner):
    owner = User.objects.create(username="ann") if has_owner else None
    for kind, key, hours in (NEW, "both", 1), (OLD, "both", 2), (OLD, "own", 1):
        IdempotencyRecord.objects.create(
            operation=call(kind, unique_key=key),
            kind=kind,
            key=key,
            owner=owner,
            fingerprint_version=2,
            created_at=NOW,
            expires_at=NOW + hours * HOUR,
        )
    convert(QUEUES)
    assert values(IdempotencyRecord, "kind", "key", "expires_at") == [
        (NEW, "both", NOW + 2 * HOUR),
        (NEW, "own", NOW + HOUR),
        (OLD, "both", NOW + 2 * HOUR),
    ]
    assert values(Operation, "kind", "unique_key") == [(NEW, "both"), (NEW, "own"), (NEW, None)]


def test_totals_quotas_and_the_starts_of_a_rate_are_added_up():
    owner = User.objects.create(username="ann")
    for kind, n in (NEW, 1), (OLD, 2):
        models.LedgerTotal.objects.create(name="attempts", labels=[kind, "done"], value=n)
        counts = dict.fromkeys(("attempts", "done", "errors", "waited", "ran"), n)
        times = {"5": n, str(n): 1}
        models.AttemptTotal.objects.create(span=60, at=NOW, kind=kind, run_times=times, **counts)
        models.OwnerQuota.objects.create(owner=owner, kind=kind, most_open=10 - n, counted=n)
        models.ThrottledKey.objects.create(kind=kind, key=str(n), due_at=NOW)
        models.RateStart.objects.create(kind=kind, key="", until=NOW + n * HOUR, number=7)
    counts = {"open": 1, "total": 1, "first_seen": NOW, "last_seen": NOW}
    models.LetterGroup.objects.create(signature="a", kinds=[NEW, OLD], muted_kinds=[OLD], **counts)
    convert(QUEUES)
    assert values(models.LedgerTotal, "labels", "value") == [([NEW, "done"], 3)]
    assert values(models.AttemptTotal, "kind", "attempts", "ran", "run_times") == [
        (NEW, 3, 3, {"1": 1, "2": 1, "5": 3})
    ]
    assert values(models.OwnerQuota, "kind", "most_open", "counted") == [(NEW, 8, 3)]
    assert values(models.ThrottledKey, "kind", "key") == [(NEW, "1"), (NEW, "2")]
    assert values(models.RateStart, "kind", "number") == [(NEW, 1), (NEW, 2)]
    assert values(models.LetterGroup, "kinds", "muted_kinds") == [([NEW], [NEW])]


def test_a_task_gets_the_pause_and_the_lower_limits_of_both_names():
    KindControl.objects.create(kind=NEW, rate=5, max_running=2)
    KindControl.objects.create(kind=OLD, rate=3, paused=True, paused_until=NOW, accepting=False)
    convert("0093_rows_for_pauses")
    convert(QUEUES)
    names = "kind", "rate", "max_running", "accepting", "paused", "paused_until", "pause_name"
    key = key_of(["shop.ship@urgent"])
    assert values(KindControl, *names) == [(NEW, 3, 2, False, True, NOW, key)]
    assert values(Pause, "key", "patterns", "holds") == [(key, ["shop.ship"], [NEW])]


def test_the_pause_of_a_further_queue_does_not_spread_to_the_whole_task():
    for kind in OLD, "queue urgent":
        KindControl.objects.create(kind=kind, paused=True, pause_name="queue urgent")
    convert("0093_rows_for_pauses")
    convert(QUEUES)
    assert values(KindControl, "kind", "paused") == [(NEW, False), ("queue urgent", True)]
    assert values(Pause, "key", "holds") == [("queue urgent", ["queue urgent"])]


def test_sentences_get_their_codes():
    why = "A worker on its queue does not know its kind."
    rows = [call(NEW, deferred_why=why, deferrals=1, epoch=epoch) for epoch in (None, 7)]
    for problem in "", "Its arguments do not fit.", "Postponed. ann@shop.test is busy.":
        schedule(NEW, problem=problem)
    convert("0094_codes_for_sentences")
    waits = [stored_wait.of(Operation.objects.get(pk=row.pk)) for row in rows]
    assert [wait and wait.code for wait in waits] == ["not_on_worker", None]
    starts = [start for _, start in values(models.StoredSchedule, "problem", "problem_start")]
    assert starts == ["", "Its arguments do not fit.", "Postponed. "]


def test_each_new_path_names_its_class():
    for path in import_module(f"operations.migrations.{PATHS}").PATHS.values():
        assert encoding.path_of(resolve_name(path)) == path


def step(operation, result, type="step"):
    times = {"started_at": Now(), "timed_out": False, "attempt": 1}
    return Step.objects.create(operation=operation, name=type, type=type, result=result, **times)


def test_classes_get_their_paths_and_text_stays_text():
    child, path = call("shop.child"), "operations.handles:Handle"
    handle = {"$object": [path, {"id": {"$uuid": str(child.pk)}, "_row": {}}]}
    own = {"$object": [path, {}], "note": f'["{path}", "ß"]'}
    parts = [handle, {"$namedtuple": ["operations.handles:Progress", 1, 2, path]}]
    text = json.dumps([*parts, encoding.encode(own)], ensure_ascii=False)
    row, task = (call(kind, validated=text, returned=text) for kind in ("shop.parent", NEW))
    signal = models.Signal.objects.create(operation=row, name="go", value=text, created_at=NOW)
    rows = [row, task, signal, step(row, text), schedule("shop.parent", validated=text)]
    convert(PATHS)
    for each in rows:
        each.refresh_from_db()
    assert task.returned == text
    for stored in row.validated, row.returned, signal.value, rows[3].result, rows[4].validated:
        assert '"$object":["operations.handles' not in stored
        assert '"$object":["operations.calling.handles:Handle"' in stored
        restored = encoding.decode(json.loads(stored))
        assert restored == [Handle(child.pk), Progress(1, 2, path), own]
        assert restored[0].state == "pending"


def test_classes_inside_an_encrypted_result_get_their_paths():
    progress = {"$namedtuple": ["operations.python_api.handles:Progress", 1, 2, "sesame"]}
    state = {"$enum": ["operations.choices:State", "done"]}
    row = step(call("shop.parent"), step_secrets.encrypted(json.dumps([progress, state])))
    convert(PATHS)
    row.refresh_from_db()
    assert "sesame" not in row.result
    restored = encoding.decode(step_secrets.decrypted(json.loads(row.result)))
    assert restored == [Progress(1, 2, "sesame"), "done"]


def test_a_stored_error_gets_the_path_of_its_class():
    old = "operations.celery.caller.separate:NeedsCallersTransaction"
    new = "operations.celery.caller.non_transactional:NeedsCallersTransaction"
    text = stored_errors.describe(resolve_name(new)(old)).replace(new, old)
    caught = step(row := call("shop.parent"), text, "error")
    attempt = models.Attempt.objects.create(
        operation=row,
        epoch=1,
        outcome="dead",
        started_at=NOW,
        finished_at=NOW,
        details={"error": {"exception_class_path": old.replace(":", ".")}},
    )
    convert(PATHS)
    for each in caught, attempt:
        each.refresh_from_db()
    stored = json.loads(caught.result)
    assert (stored["classes"][0], stored["args"]) == (new, [old])
    assert attempt.details == {"error": {"exception_class_path": new.replace(":", ".")}}


def test_stored_results_with_a_credential_are_encrypted_once():
    client = {"$object": ["gone:Client", {"license": "sesame"}]}
    results = [{"access_token": "sesame", "plan": "gold"}, [client], "redis://:sesame@host"]
    secret = [step(call("shop.parent"), json.dumps(each), "call") for each in results]
    plain = step(call("shop.parent"), '{"plan":"gold"}')
    for _ in range(2):  # as after an interruption
        convert("0102_encrypted_steps")
        for each in *secret, plain:
            each.refresh_from_db()
        assert not Step.objects.filter(result__contains="sesame").exists()
        assert [step_secrets.decrypted(json.loads(each.result)) for each in secret] == results
        assert plain.result == '{"plan":"gold"}'


def test_a_chord_keeps_its_results_unless_they_were_forgotten():
    for position, until in enumerate([NOW - HOUR, NOW + 24 * HOUR]):
        models.ChordPart.objects.create(
            chord=uuid4(), position=position, task_id="a", succeeded=True, result_until=until
        )
    execute(import_module("operations.migrations.0103_chord_results").KEEP, {})
    assert values(models.ChordPart, "position", "result_until") == [(0, NOW - HOUR), (1, None)]
