"""The drills' ``shop/tasks.py``. A file in the project's directory turns each fault on."""

import time
from pathlib import Path

from celery import shared_task
from django.db import models

from locks import Lease, LeaseHeld, LeaseLost, LeaseUnavailable, fenced_update, leased
from operations import current_claim


class Report(models.Model):
    body = models.TextField(default="")
    fence = models.BigIntegerField(default=0)

    def __str__(self):
        return self.body


def note(text):
    with Path("effects").open("a") as file:
        file.write(f"{text}\n")


def wait_while(name):
    while Path(name).exists():
        time.sleep(0.05)


@shared_task
def mail(number, *_):
    note(f"mail {number}")
    return number


@shared_task
def charge(number):
    if Path("bad-deploy").exists():
        raise KeyError("currency")
    note(f"charge {number}")


@shared_task(autoretry_for=(ConnectionError,), default_retry_delay=3600)
def ship(number):
    if Path("courier-down").exists():
        raise ConnectionError("The courier does not respond.")
    note(f"ship {number}")


@shared_task(sekali={"rerun_lost": True})
def export(number):
    note(f"export {number}")
    wait_while("stall")


@shared_task(sekali={"critical": True})
def capture(number):
    note(f"capture {number}")


@shared_task(bind=True)
def poll(self, page):
    if not self.request.retries:
        raise self.retry(args=[page + 1], countdown=3600)
    note(f"poll {page} after {self.request.retries} retry")


@shared_task(sekali={"steps": True}, autoretry_for=(ConnectionError,), default_retry_delay=3600)
def onboard():
    current_claim().step("team", note, "team")
    raise ConnectionError


@shared_task
@leased("feed:{pk}", ttl=6)
def import_feed(pk):
    note(f"import {pk}")
    wait_while("stall")


def _append(pk, text, save):
    report = Report.objects.get(pk=pk)
    note(f"read for {text}")
    wait_while("stall")
    save(Report.objects.filter(pk=pk), report.body + text)


_AS_IN_THE_GUIDE = {"autoretry_for": (LeaseHeld, LeaseLost, LeaseUnavailable), "retry_backoff": 1}


@shared_task(**_AS_IN_THE_GUIDE)
@leased("report:{pk}", ttl=2)
def append(pk, text):
    _append(pk, text, lambda rows, body: rows.update(body=body))


@shared_task(**_AS_IN_THE_GUIDE, sekali={"atomic": True})
@leased("report:{pk}", ttl=2)
def append_atomically(pk, text):
    _append(pk, text, lambda rows, body: rows.update(body=body))


@shared_task(**_AS_IN_THE_GUIDE)
@leased("report:{pk}", ttl=2)
def append_with_fence(pk, text, *, lease):
    fence = lease.fence
    _append(pk, text, lambda rows, body: fenced_update(rows, fence, body=body))


@shared_task(sekali={"resource": "account:{pk}"})
@leased("account:{pk}", ttl=30)
def post_entry(pk):
    note(f"entry {pk}")


@shared_task(sekali={"resource": "account:{pk}"})
def close_account(pk, reentrant):
    with Lease(f"account:{pk}", ttl=30, reentrant=reentrant):
        note(f"close {pk}")
