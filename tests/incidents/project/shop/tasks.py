import logging
import os
import signal
import time
from contextlib import suppress
from pathlib import Path

from celery import shared_task
from django.contrib.auth.models import Group


@shared_task
def send_invoice(customer_id: int, email: str, token=""):
    if "@" not in email:
        raise ValueError(f"The mail server refused {email!r} for the session {token}")
    return {"sent_to": email}


@shared_task
def price_order(order_id: int):
    return order_id * 10


@shared_task
def charge_card(amount: int):
    Group.objects.get_or_create(name=f"charge of {amount}")
    if Path("bad-deploy").exists():
        raise KeyError("currency")
    return amount


@shared_task
def ship_order(paid):
    return f"shipped for {paid}"


@shared_task
def build_report(month: str):
    return month


@shared_task
def sync_stock(seconds: float):
    time.sleep(seconds)


@shared_task(sekali={"rerun_lost": True})
def render_catalogue():
    """Log each page up to the number in the file ``pages``, and die when that file is gone."""
    pages, done = Path("pages"), 0
    while pages.exists():
        with suppress(FileNotFoundError, ValueError):
            while done < int(pages.read_text()):
                done += 1
                logging.getLogger("shop").info("rendered page %d", done)
        time.sleep(0.1)
    os.kill(os.getpid(), signal.SIGKILL)


@shared_task
def export(customer_id, part=0):
    while str(customer_id) == "4711" and Path("large-customer").exists():
        time.sleep(0.1)
    return customer_id


@shared_task(sekali={"resource": "customer:{customer_id}"})
def fair_export(customer_id, part=0):
    return export.run(customer_id, part)
