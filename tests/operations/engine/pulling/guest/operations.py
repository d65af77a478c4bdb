import logging
import multiprocessing
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

from celery import shared_task
from celery.utils.log import get_task_logger
from django.db import connection
from rest_framework import serializers

from operations import operation

task_log = get_task_logger(__name__)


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


@operation("guest.hang", serializer=Text, soft_time_limit=6, time_limit=12, max_retries=0)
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


@operation("guest.talk", serializer=Text)
def talk(claim, payload):
    subprocess.run(["echo", "from a program"], stdout=sys.stdout, stderr=sys.stderr, check=True)
    sys.stdout.buffer.write("as bytes\n".encode(sys.stdout.encoding))
    print("printed", 1)  # noqa: T201
    task_log.info("task logger at info")
    task_log.debug("task logger at debug")
    logging.getLogger("guest").warning("plain logger")


@operation("guest.gate", serializer=Text, time_limit=1200)
def gate(claim, payload):
    """Waits for a file, and returns how a program ends that it terminates."""
    Path(payload["text"] + ".entered").touch()
    while not Path(payload["text"]).exists():
        time.sleep(0.02)
    with subprocess.Popen(["sleep", "600"]) as program:
        program.terminate()
    return {"code": program.returncode}
