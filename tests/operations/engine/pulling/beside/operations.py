import os
import signal
import time

from celery import current_app, shared_task
from django.db import connection

from operations import operation

if "ANNOTATE" in os.environ:
    current_app.conf.task_annotations = {"operation:beside.looking": {"time_limit": 0.001}}
if "NO_PREFETCH_LIMIT" in os.environ:  # Celery ignores --prefetch-multiplier=0
    current_app.conf.worker_prefetch_multiplier = 0
if "NO_PREFETCH" in os.environ:
    current_app.conf.worker_disable_prefetch = True
if "SPAWN" in os.environ:
    current_app.conf.worker_pool_start_method = "spawn"


def surroundings():
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT current_setting('client_connection_check_interval'), "
            "current_setting('work_mem')"
        )
        interval, memory = cursor.fetchone()
        cursor.execute("SET work_mem = '77MB'")
    return {
        "has_timeout": interval != "0",
        "is_changed": memory == "77MB",
        "ignores_sigterm": "slot" in signal.getsignal(signal.SIGTERM).__module__,
    }


@operation("beside.looking")
def looking():
    return surroundings()


@shared_task(name="beside.look", sekali=False)
def look():
    os.write(1, f"The task sees {surroundings()}\n".encode())


@shared_task(name="beside.pause", sekali=False)
def pause():
    time.sleep(0.3)
    os.write(1, b"The task has paused\n")
