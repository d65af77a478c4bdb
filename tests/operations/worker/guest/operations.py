import multiprocessing
import subprocess
import threading
import time
from contextlib import suppress
from pathlib import Path

from celery import shared_task
from django.db import connection
from rest_framework import serializers

from operations import operation


class Text(serializers.Serializer):
    text = serializers.CharField(required=False)


@shared_task(name="guest.task")
def task():
    raise AssertionError("This belongs to the project's workers.")


@operation("guest.long", serializer=Text, time_limit=1200, aliases=["guest.former"])
def long(claim, payload):
    return {"session": connection.connection.info.backend_pid}


@operation("guest.delegate", serializer=Text)
def delegate(claim, payload):
    task.delay()
    thread = threading.Thread(target=lambda: task.delay())  # noqa: PLW0108  (resolved there)
    thread.start()
    thread.join()


@operation("guest.pool", serializer=Text)
def pool(claim, payload):
    with multiprocessing.get_context(payload["text"]).Pool(2) as processes:
        return {"values": processes.map(abs, [-1, -2])}


@operation("guest.hang", serializer=Text, soft_time_limit=2, time_limit=5, max_retries=0)
def hang(claim, payload):
    """Starts a shell with a child. For a file named ``hard``, only after the soft limit."""
    if claim.attempt > 1:
        return
    if Path(payload["text"]).name == "hard":
        with suppress(BaseException):
            time.sleep(100)
    shell(claim, payload)


@operation("guest.shell", serializer=Text, time_limit=1200)
def shell(claim, payload):
    subprocess.run(["sh", "-c", 'sleep 600 & echo $! > "$0"; wait', payload["text"]], check=True)
