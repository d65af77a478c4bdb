"""A task for each option that makes it safe to repeat. None says anything about retries."""

import os
from uuid import uuid4

import httpx
from celery import Celery
from django.conf import settings

from locks import leased
from operations import current_claim
from operations.celery import make_durable

app = Celery("shop", broker=settings.SEKALI_REDIS_URL)
make_durable(app)
if "NO_RETRIES" in os.environ:
    app.conf.task_annotations = {"*": {"max_retries": 0}}


def ask_provider(order, key):
    url, headers = f"{os.environ['PROVIDER_URL']}/{order}", {"Idempotency-Key": key}
    httpx.post(url, headers=headers, timeout=60, trust_env=False).raise_for_status()


def record(text):
    """Add a row, also if there is one already."""
    from django.contrib.auth.models import Group

    Group.objects.create(name=f"{text}: {uuid4()}")


@app.task(sekali={"rerun_lost": True})
@leased("order:{order}")
def charge(order):
    from django.contrib.auth.models import Group

    ask_provider(order, key=order)
    Group.objects.get_or_create(name=f"{order} ended: once")


@app.task(sekali={"atomic": True})
def refresh(order):
    record(f"{order} began")
    ask_provider(order, key=order)
    record(f"{order} ended")


@app.task(sekali={"steps": True})
def onboard(order):
    claim = current_claim()
    claim.step("begin", record, f"{order} began")
    claim.call("account", lambda key: ask_provider(order, key))
    claim.step("end", record, f"{order} ended")


def send(orders):
    for order in orders:
        app.tasks[f"{__name__}.{order.partition('-')[0]}"].delay(order)
