"""A project turns on ``make_durable()`` while its RabbitMQ has messages of plain Celery."""

import pytest

from operations.models import Operation
from tests.lab.durable import shop_project
from tests.lab.waiting import wait_until

pytestmark = [pytest.mark.release, pytest.mark.new_database]

BEFORE = """
from shop.tasks import count_down, double
double.apply_async([21], task_id="queued")
count_down.apply_async([2], task_id="retried")
"""
AFTER = """
from celery import chord
from shop.tasks import broken, count_down, double
print(double.AsyncResult("queued").get(timeout=100), count_down.AsyncResult("retried").get(100))
print(chord([double.s(1), double.s(2)], double.s()).delay().get(timeout=100))
failed = chord([broken.s()], double.s()).delay()
print(type(failed.get(timeout=100, propagate=False)).__name__)
"""


def stored(task):
    return Operation.objects.filter(kind=f"celery:shop.tasks.{task}", state="done")


def test_queued_messages_chords_and_beat(lab, database, broker, rabbit_server, tmp_path):
    env = {"REDIS_URL": broker.url, "AMQP_URL": rabbit_server.url, "C_FORCE_ROOT": "1"}
    with shop_project(lab, tmp_path, database, **env) as project:
        project.shell(BEFORE)
        project.env["DURABLE"] = "1"
        project.start("-m celery -A shop:app worker -B -c 1 -l INFO", ready="ready")
        assert project.shell(AFTER).splitlines() == ["42 2", "[2, 4, 2, 4]", "ChordError"]
        wait_until(stored("echo").exists)
        # The queued messages have no rows, but the retry and all parts of the chord do.
        wait_until(lambda: (stored("count_down").count(), stored("double").count()) == (1, 3))
