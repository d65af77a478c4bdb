import os
import signal
import time
from pathlib import Path

from celery import current_task, signals
from celery.worker import state
from django.contrib.auth.models import Group
from django.db import connection

from operations import Refused, operation
from operations.engine.pulling import slot
from operations.engine.pulling.threads import pool
from operations.models import Operation
from tests.lab.waiting import wait_until

slot.TURN = pool.TURN = pool.LONGEST_TURN = float(os.environ.get("TURN", "600"))


@operation("pulling.job", time_limit=200_000)
def job(claim, action: str = ""):
    Group.objects.create(name=str(claim.id))
    if action == "refuse":
        raise Refused("asked")
    if action == "die" and claim.attempt == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    if action == "hang":
        time.sleep(1000)
    if action == "outlast the turn":
        time.sleep(pool.TURN)
    if action == "stop":
        os.kill(os.getpid(), signal.SIGTERM)
        wait_until(lambda: state.should_stop is not None)
    request = current_task.request
    return {"id": request.id, "task": request.delivery_info.setdefault("first_id", request.id)}


@operation("pulling.other")
def other():
    pass


def note(signal, task_id, **_):
    with Path(os.environ["SIGNAL_LOG"]).open("a") as log:
        log.write(f"{signal.name} {task_id}\n")


if "SIGNAL_LOG" in os.environ:
    signals.task_prerun.connect(note)
    signals.task_postrun.connect(note)


def note_ending(signal, sender, **_):
    with Path(os.environ["ENDINGS_LOG"]).open("a") as log:
        log.write(f"{signal.name} {sender.request.id}\n")


if "ENDINGS_LOG" in os.environ:
    signals.task_success.connect(note_ending)
    signals.task_failure.connect(note_ending)


def look_after(sender, **_):
    """Note how many operations are claimed, and leave a setting behind."""
    running = Operation.objects.filter(state="running").count()
    Group.objects.create(name=f"after {sender.request.id}: {running} running")
    with connection.cursor() as cursor:
        cursor.execute("SET default_transaction_read_only = on")


if name := os.environ.get("LOOK_AFTER"):
    getattr(signals, name).connect(look_after)
