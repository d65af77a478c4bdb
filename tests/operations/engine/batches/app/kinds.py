import os
import signal
import time
import uuid
from contextlib import suppress
from types import SimpleNamespace

from django.contrib.auth.models import Group

from operations import operation
from operations.models import Heartbeat
from tests.lab.waiting import wait_until


def store(names: list[str]) -> list[int]:
    Group.objects.bulk_create(Group(name=f"item {name} {uuid.uuid4()}") for name in names)
    if "raises" in names:
        raise ValueError("This item is poisoned.")
    if "kills" in names:
        os.kill(os.getpid(), signal.SIGKILL)
    while "hangs" in names and len(names) > 1:
        with suppress(Exception):
            time.sleep(0.1)
    if "lasts" in names:
        wait_until(lambda: Heartbeat.objects.count() >= len(names))
    return [len(names)] * len(names)


def declare():
    return SimpleNamespace(
        prompt=operation("batches.prompt", batch=4, max_retries=0, time_limit=300)(store),
        patient=operation("batches.patient", batch=3, batch_wait=3600)(store),
        brief=operation("batches.brief", batch=3, batch_wait=1)(store),
        hurried=operation("batches.hurried", batch=2, time_limit=8)(store),
    )
