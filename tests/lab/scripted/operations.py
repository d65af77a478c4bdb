"""The scripted kinds.

``script`` holds one step for each attempt (the last one repeats):

=================  ==================================================================
``ok``             make the effect and finish
``refuse``         raise Refused
``later:SECONDS``  raise NotReady
``dependency``     raise DependencyError("sandbox")
``listed``         raise LookupError, which is in ``autoretry_for``
``bug``            raise RuntimeError, after the effect was made
``payload``        raise BadPayload
``tell``           raise BadPayload with the text ``extra``
``log:TEXT``       log the text, then as ``ok``
``hang:TEXT``      log the text, and sleep until it is stopped
``sleep:SECONDS``  sleep, then as ``ok``
``spin:SECONDS``   keep the processor busy, then as ``ok``
``kill``           SIGKILL to this very process, after the effect was made
``exit``           ``os._exit(3)``
``system-exit``    ``sys.exit(3)``
``close``          close the database connection, then go on as ``ok``
``segfault``       read from address 0
``eat:MEGABYTES``  use that much memory, give it back, then as ``ok``
``swallow:SECS``   sleep, and ignore whatever interrupts it, then as ``ok``
``query:SECONDS``  sleep in the database, then as ``ok``
``locked``         take a lock inside a transaction and around one, then as ``ok``
``raise:CODE``     a statement by itself that fails with this SQLSTATE, then as ``ok``
``fork``           fork; both go on as ``ok``
=================  ==================================================================
"""

import ctypes
import logging
import os
import signal
import sys
import threading
import time
from typing import Any

from django.db import connection, transaction
from django.db.models import F
from rest_framework import serializers

from inventory.supplier_dependency import SUPPLIER, fetch_snapshot
from inventory.user_inventory import apply_snapshot
from operations import BadPayload, Claim, DependencyError, NotReady, Refused, operation
from operations.definitions.fields import IntegerField
from operations.store.database import persistently
from tests.lab.scripted.caches import COUNTER
from tests.lab.scripted.models import Counter, Effect

Payload = dict[str, Any]


class Script(serializers.Serializer[Any]):
    script = serializers.ListField(
        child=serializers.CharField(max_length=50), default=["ok"], max_length=20
    )
    label = serializers.CharField(  # type: ignore[assignment]  # a field may be called so
        max_length=100, default="", allow_blank=True
    )
    on = serializers.CharField(max_length=100, default="", allow_blank=True)
    number = IntegerField(default=0)
    extra = serializers.JSONField(default=None, allow_null=True)
    client_time = serializers.CharField(max_length=50, required=False)


def _step(claim: Claim, payload: Payload) -> str:
    script = payload["script"]
    return str(script[min(claim.attempt, len(script)) - 1])


def _make_effect(claim: Claim, payload: Payload) -> None:
    Effect.objects.create(operation_id=claim.id, epoch=claim.epoch, label=payload["label"])


def _play(claim: Claim, payload: Payload) -> None:  # noqa: C901, PLR0912, PLR0915  (one branch a step)
    name, _, argument = _step(claim, payload).partition(":")
    match name:
        case "ok":
            pass
        case "refuse":
            raise Refused("scripted", "The script says no.")
        case "later":
            raise NotReady(float(argument or 1), "The script says later.")
        case "dependency":
            raise DependencyError("sandbox", f"no answer to call {claim.epoch}")
        case "listed":
            raise LookupError("a listed exception")
        case "bug":
            _make_effect(claim, payload)
            raise RuntimeError("a bug in the script")
        case "payload":
            raise BadPayload("the script calls itself bad")
        case "tell":
            raise BadPayload(str(payload["extra"]))
        case "log":
            logging.getLogger(__name__).info(argument)
        case "hang":
            logging.getLogger(__name__).info(argument)
            time.sleep(3600)
        case "sleep":
            time.sleep(float(argument))
        case "spin":
            end = time.monotonic() + float(argument)
            while time.monotonic() < end:
                pass
        case "kill":
            _make_effect(claim, payload)
            os.kill(os.getpid(), signal.SIGKILL)
        case "exit":
            os._exit(3)
        case "system-exit":
            sys.exit(3)
        case "close":
            connection.close()
        case "segfault":
            ctypes.string_at(0)
        case "eat":
            bytearray(int(argument) * 1024 * 1024)
        case "swallow":
            _sleep_through(float(argument))
        case "query":
            with connection.cursor() as cursor:
                cursor.execute("SELECT pg_sleep(%s)", [float(argument)])
        case "locked":
            _query_with_a_lock()
        case "raise":
            persistently(lambda: _raise(argument))
        case "fork":
            os.fork()
        case _:
            raise BadPayload(f"unknown step {name}")


_lock = threading.Lock()


def _query_with_a_lock() -> None:
    """On threads, the holders of all connections wait for one that needs a connection."""
    with transaction.atomic(), _lock:
        Counter.objects.exists()
    with _lock:
        time.sleep(0.05)
        Counter.objects.exists()


def _raise(code: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute(f"DO $$ BEGIN RAISE EXCEPTION 'as asked' USING ERRCODE = '{code}'; END $$")


@operation(
    "scripted.local",
    serializer=Script,
    payload_revision=int(os.environ.get("SCRIPTED_REVISION", "1")),
    resource="{on}",
    autoretry_for=(LookupError,),
    incidental=("client_time",),
)
def local(claim: Claim, payload: Payload) -> Payload:
    """Has local effects only."""
    _play(claim, payload)
    _make_effect(claim, payload)
    return {"label": payload["label"]}


def _sleep_through(seconds: float) -> None:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        try:
            time.sleep(0.1)
        except BaseException:  # noqa: BLE001, S112  (as badly written handlers do)
            continue


def _undo(claim: Claim, payload: Payload) -> None:
    with claim.fenced():
        Effect.objects.filter(operation_id=payload["operation"]).delete()
        claim.finish()


@operation(
    "scripted.strict-split",
    serializer=Script,
    resource="{on}",
    order="fifo",
    on_dead="block",
    atomic=False,
    compensate=_undo,
)
@operation(
    "scripted.split",
    serializer=Script,
    resource="{on}",
    atomic=False,
    dependencies=("sandbox",),
    incidental=("client_time",),
    compensate=_undo,
)
def split(claim: Claim, payload: Payload) -> None:
    """Makes an effect, plays the script outside of any transaction, makes the last effect."""
    with claim.fenced():
        if not Effect.objects.filter(operation_id=claim.id, label="reserved").exists():
            Effect.objects.create(operation_id=claim.id, epoch=claim.epoch, label="reserved")
    _play(claim, payload)
    with claim.fenced():
        _make_effect(claim, payload)
        claim.finish({"label": payload["label"]})


@operation("scripted.trusting", serializer=Script, resource="{on}", atomic=False)
def trusting(claim: Claim, payload: Payload) -> None:
    """Looks for its effect, plays the script, and then trusts what it saw: only the fence notices
    that another worker has made the effect meanwhile."""
    is_made = Effect.objects.filter(operation_id=claim.id).exists()
    _play(claim, payload)
    if not is_made:
        with claim.fenced():
            _make_effect(claim, payload)
    with claim.fenced():
        claim.finish()


@operation("scripted.strict", serializer=Script, resource="{on}", order="fifo", on_dead="block")
@operation("scripted.fifo", serializer=Script, resource="{on}", order="fifo", on_dead="continue")
def fifo(claim: Claim, payload: Payload) -> Payload:
    """Runs in the order of acceptance on one resource."""
    _play(claim, payload)
    _make_effect(claim, payload)
    return {"label": payload["label"]}


@operation("scripted.hasty", serializer=Script, resource="{on}", soft_time_limit=3, time_limit=7)
def hasty(claim: Claim, payload: Payload) -> Payload:
    """Has short time limits."""
    _play(claim, payload)
    _make_effect(claim, payload)
    return {"label": payload["label"]}


@operation("scripted.personal", serializer=Script, personal=("label",), max_retries=0)
def personal(_claim: Claim, payload: Payload) -> Payload:
    """Fails with an error text that contains personal data and a secret."""
    raise DependencyError("sandbox", f"{payload['label']} cannot be paid with sk_live_1234567890")


@operation(
    "scripted.cached",
    serializer=Script,
    invalidates=(COUNTER.on(name="{label}"),),
)
def cached(claim: Claim, payload: Payload) -> None:
    """Raises the cached counter ``label``. ``extra`` is another counter to invalidate."""
    _play(claim, payload)
    Counter.objects.filter(name=payload["label"]).update(value=F("value") + 1)
    if payload["extra"]:
        COUNTER.invalidate(name=payload["extra"])


@operation(
    "scripted.cached-split",
    serializer=Script,
    atomic=False,
    invalidates=(COUNTER.on(name="{label}"),),
)
def cached_split(claim: Claim, payload: Payload) -> None:
    """Raises the counter in two fenced transactions and plays the script in between."""
    with claim.fenced():
        Counter.objects.filter(name=payload["label"]).update(value=F("value") + 1)
    _play(claim, payload)
    with claim.fenced():
        Counter.objects.filter(name=payload["label"]).update(value=F("value") + 1)
        claim.finish()


@operation("scripted.stepped", serializer=Script, atomic=False)
def stepped(claim: Claim, payload: Payload) -> list[str]:
    """Uses each type of step once, and waits for the signal ``go``."""
    claim.step("effect", _make_effect, claim, payload)
    claim.call("play", lambda _key: _play(claim, payload))
    claim.sleep("nap", 0.1)
    claim.wait_for("go")
    return [child.state for child in claim.map("children", local, [{"label": "child"}] * 2)]


@operation("scripted.workflow", serializer=Script, atomic=False)
def workflow(claim: Claim, payload: Payload) -> None:
    """Has a database step around each other type of step, and needs no signal."""

    def effect(label):
        claim.step(label, _make_effect, claim, {"label": label})

    effect("first")
    claim.call("play", lambda _key: _play(claim, payload))
    effect("called")
    claim.sleep("nap", 0.1)
    claim.wait_for("go", poll=lambda: True)
    effect("woken")
    claim.map("children", local, [{"label": f"child of {claim.id}"}] * 2)
    effect("last")


@operation(
    "scripted.sync",
    serializer=Script,
    resource="inventory:user:{owner}",
    atomic=False,
    dependencies=(SUPPLIER.name,),
)
def sync(claim: Claim, _payload: Payload) -> None:
    """The shop's sync as an operation. It has no script, and calls a real service."""
    snapshot = fetch_snapshot(claim.owner_id)
    with claim.fenced():
        apply_snapshot(claim.owner_id, snapshot)
        Effect.objects.create(operation_id=claim.id, epoch=claim.epoch, label="")
        claim.finish()
