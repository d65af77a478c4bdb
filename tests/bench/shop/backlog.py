"""What the dispatcher, the pages and the metrics cost beside a backlog of Celery calls.

Each function prepares its work and warms it up, and measures it inside ``_metered()``.
"""

import os
import time
from contextlib import contextmanager, suppress

import psutil
import redis
from django.contrib.auth.models import User
from django.db import connection
from django.test import Client

from operations.celery.tasks import declaration
from operations.operators.diagnostics.doctor import examine
from operations.operators.diagnostics.exporter.collector import SekaliCollector
from operations.running.dispatch.dispatcher import Dispatcher
from tests.bench.report import BUFFERS, CPU, ROWS
from tests.bench.shop import QUEUES, tool
from tests.lab.many_calls import ORIGINAL_QUEUE, multiply_call, read_so_far

#: Seconds of an idle dispatcher. Each of its periodic searches happens within this time.
IDLE = 30
#: The calls after which the measurement of sending ends.
SENT = 5000


def fill(count, way):
    tasks = tool().MORE_TASKS
    kinds = [declaration.kind_of(task).name for task in tasks]
    tasks[0].apply_async([1], queue=ORIGINAL_QUEUE, countdown=60)
    with connection.cursor() as cursor:
        cursor.execute("SET statement_timeout = 0")
        multiply_call(cursor, count, way, kinds, QUEUES)


def idle(postgres):
    """For one second. Each queue holds a message, so that no published call counts as lost."""
    with _broker() as broker:
        for queue in QUEUES:
            broker.lpush(queue, "stands for the published calls")
    dispatcher = Dispatcher(None)
    dispatcher.run(lambda _: True)
    until = time.monotonic() + IDLE

    def stopping(seconds):
        time.sleep(seconds)
        return time.monotonic() > until

    with _metered(postgres) as used:
        dispatcher.run(stopping)
    return {unit: value / IDLE for unit, value in used.items()}


def send(postgres):
    """For one call, from the end of its countdown to its message."""
    until = time.monotonic() + 120
    with _broker() as broker:

        def sent():
            return sum(map(broker.llen, QUEUES))

        with _metered(postgres) as used:
            Dispatcher(None).run(lambda _: sent() >= SENT or time.monotonic() > until)
        if sent() < SENT:
            raise RuntimeError(f"The dispatcher has sent only {sent()} of {SENT} calls")
        return {unit: value / sent() for unit, value in used.items()}


def overview(postgres):
    client = Client(SERVER_NAME="127.0.0.1")
    client.force_login(
        User.objects.get_or_create(username="a", is_staff=True, is_superuser=True)[0]
    )
    client.get("/admin/operations/worker/")  # loads the templates
    with _metered(postgres) as used:
        response = client.get("/admin/operations/overview/")
    if response.status_code != 200:
        raise RuntimeError(f"The overview responded with {response.status_code}")
    return used


def doctor(postgres):
    with _metered(postgres) as used:
        findings = [one for _, found in examine() for one in found]
    if failed := [one.problem for one in findings if one.problem.startswith("Cannot check")]:
        raise RuntimeError(failed)
    return used


def scrape(postgres):
    with _metered(postgres) as used:
        families = {family.name: family for family in SekaliCollector().collect()}
    if failed := [one.labels for one in families["sekali_source_up"].samples if not one.value]:
        raise RuntimeError(failed)
    return used


def _broker():
    return redis.Redis.from_url(os.environ["BROKER_URL"])


@contextmanager
def _metered(postgres):
    """Yield a dictionary, which afterwards has what the block has used.

    :param postgres: the id of the server's first process
    """

    def read():
        time.sleep(0.3)  # a session publishes its counts and CPU time after it has closed
        with connection.cursor() as cursor:
            buffers, rows = read_so_far(cursor)
        seconds, server = time.process_time(), psutil.Process(postgres)
        for process in (server, *server.children()):
            with suppress(psutil.NoSuchProcess):
                seconds += sum(process.cpu_times()[:4])
        return {BUFFERS: buffers, ROWS: rows, CPU: 1000 * seconds}

    before, used = read(), {}
    yield used
    used |= {unit: value - before[unit] for unit, value in read().items()}
