"""A warm shutdown outlasts its grace for a call of ``django.tasks`` that may not run again."""

import os
import signal

import psycopg
import pytest

from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

SETTINGS = """
BACKEND = {"BACKEND": "operations.django_tasks.Backend"}
TASKS = {"default": BACKEND, "safe": BACKEND | {"OPTIONS": {"rerun_lost": True}}}
"""
MAILS = """
from operations.django_tasks import base
from shop.notes import note, wait_at

@base.task
def mail():
    note("began")
    wait_at("sent")
"""


def state_of(shop, alias):
    query = "SELECT state FROM operations_operation WHERE kind = %s"
    with psycopg.connect(shop.database) as session:
        return session.execute(query, [f"tasks.{alias}.default"]).fetchone()[0]


@pytest.mark.in_ci("prefork-SIGTERM-done")
@pytest.mark.parametrize(("stop", "state"), [("SIGTERM", "done"), ("SIGQUIT", "dead")])
@pytest.mark.parametrize("pool", ["prefork", "threads"])
def test_only_a_cold_shutdown_interrupts_the_call(new_shop, pool, stop, state):
    shop = new_shop("durable", SEKALI_SHUTDOWN_GRACE="0.1")
    shop.project.append("mysite/settings.py", SETTINGS)
    (shop.path / "shop/mails.py").write_text(MAILS)
    threads = " --threads 1" if pool == "threads" else ""
    worker = shop.project.start(f"manage.py sekali_worker -c 2{threads}", ready=" ready.")
    shop.evaluate("shop.mails", "[mail.enqueue().id, mail.using(backend='safe').enqueue().id]")
    wait_until(lambda: len(shop.notes("began")) == 2)

    os.kill(worker.pid, getattr(signal, stop))
    wait_until(lambda: state_of(shop, "safe") == "pending")  # the grace is over
    if state == "done":
        shop.open("sent")
    wait_until(lambda: not worker.is_running)
    assert state_of(shop, "default") == state
