"""Jobs that leave an event loop running in their thread, as Playwright's sync API does."""

import asyncio
import os
from pathlib import Path

from celery import shared_task, signals
from django.contrib.auth.models import Group

from operations import current_claim, operation

loop = asyncio.new_event_loop()


def start():
    asyncio._set_running_loop(loop)


def note(name):
    """Note the job, and whether it could use the browser."""
    with Path("seen").open("a") as file:
        file.write(f"{name} {asyncio._get_running_loop() is loop}\n")


def write(name):
    Group.objects.create(name=f"new {name}")


def write_and_start():
    write("first")
    start()
    note("first")


def later(name):
    note(name)
    if os.environ.get("DJANGO_ALLOW_ASYNC_UNSAFE"):
        write(name)


@signals.worker_process_init.connect
def start_early(**_):
    if "START_EARLY" in os.environ:
        start()


@shared_task
def first_early():
    write_and_start()


@shared_task
def first_plain():
    write_and_start()


@shared_task(sekali={"atomic": True})
def first_atomic():
    write_and_start()


@shared_task(sekali={"steps": True})
def first_step():
    current_claim().step("start", write_and_start)


@operation("first_operation")
def first_operation():
    write_and_start()


@shared_task(bind=True)
def plain(self, *_):
    self.update_state(state="PROGRESS")
    current_claim().check_cancelled()
    later("plain")


@shared_task(sekali={"atomic": True})
def atomic(*_):
    later("atomic")


@shared_task(bind=True, sekali={"atomic": True})
def retries(self):
    later("retries")  # its row is unique, so the first attempt must roll back
    called.delay()
    if not self.request.retries:
        raise self.retry(countdown=0)


@shared_task
def called():
    note("called")


@shared_task
def queries():
    Group.objects.count()


@shared_task(sekali=False)
def not_durable():
    note("not_durable")


@operation("later_operation")
def later_operation():
    later("operation")


@operation("async_operation", atomic=False)
async def async_operation():
    await asyncio.sleep(0)
