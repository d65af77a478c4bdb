"""Tasks with one mistake each. ``award_points`` and the names that end with ``_ok`` have none."""

import contextlib
import logging
import secrets
import threading
import time
import uuid

import httpx
import requests
from celery import Task, shared_task
from django.conf import settings
from django.core.cache import cache
from django.core.mail import send_mail
from django.db import connection, transaction
from django.db.models import F

from locks import leased
from operations import operation
from shop import provider
from shop.models import Item, Order, Receipt

log = logging.getLogger(__name__)
ERRORS = (OSError, httpx.HTTPError)
rerun = shared_task(autoretry_for=ERRORS, max_retries=2, sekali={"rerun_lost": True})
atomic = shared_task(autoretry_for=ERRORS, max_retries=2, sekali={"atomic": True})
alone = leased("order:{pk}", ttl=30)
CHARGES = f"{settings.PROVIDER_URL}/charges"


def new(pk):
    return Order.objects.filter(pk=pk, status="new")


def mail(text="Hello", to="ann@shop.test"):
    send_mail("Your order", text, None, [to])


@atomic
def award_points(pk):
    order = Order.objects.select_for_update().get(pk=pk)
    order.points += 5
    order.save()


# Kills


@rerun
def pay(pk):
    if new(pk).update(status="paid"):
        award_points.delay(pk)


@rerun
def pay_ok(pk):
    with transaction.atomic():
        if new(pk).update(status="paid"):
            award_points.delay(pk)


@rerun
def credit(pk):
    Order.objects.filter(pk=pk).update(points=F("points") + 5)
    provider.pause()


@atomic
def credit_ok(pk):
    Order.objects.filter(pk=pk).update(points=F("points") + 5)
    provider.pause()


@operation(atomic=False)
def credit_operation(pk: int):
    Order.objects.filter(pk=pk).update(points=F("points") + 5)


@operation
def credit_operation_ok(pk: int):
    Order.objects.filter(pk=pk).update(points=F("points") + 5)


@rerun
def flag(pk):
    if cache.add(f"busy-{pk}", 1, 600):
        try:
            new(pk).update(status="paid")
        finally:
            cache.delete(f"busy-{pk}")


@shared_task(bind=True, max_retries=20, sekali={"rerun_lost": True})
def flag_ok(self, pk):
    if not cache.add(f"busy-{pk}", 1, 600):
        raise self.retry(countdown=300)
    try:
        new(pk).update(status="paid")
    finally:
        cache.delete(f"busy-{pk}")


@atomic
def confirm(pk):
    new(pk).update(status="paid")
    transaction.on_commit(mail)


@atomic
def confirm_ok(pk):
    if new(pk).update(status="paid"):
        send_ok.delay_on_commit(pk)


@shared_task
def report_spam(pk):
    """A kill loses the second row, and the replay finds nothing to report."""
    _, is_new = Receipt.objects.get_or_create(order_id=pk)
    if is_new:
        Item.objects.create(order_id=pk, name="notification")


@shared_task
def report_spam_ok(pk):
    with transaction.atomic():
        _, is_new = Receipt.objects.get_or_create(order_id=pk)
        if is_new:
            Item.objects.create(order_id=pk, name="notification")


@rerun
def newsletter(pk):
    for number in range(3):
        mail(to=f"reader{number}@shop.test")


@rerun
@alone
def send_ok(pk):
    """One mail may go twice."""
    if Order.objects.filter(pk=pk, token="").exists():
        mail()
        Order.objects.filter(pk=pk).update(token="sent")


@rerun
def iterate_ok(pk):
    """A kill leaves the cursor open."""
    orders = Order.objects.filter(pk=pk).iterator(chunk_size=1)
    for order in orders:
        new(order.pk).update(status="paid")


@rerun
def invite(pk):
    token = secrets.token_hex(8)
    Order.objects.filter(pk=pk).update(token=token)
    mail(token)


@atomic
def atomic_mail(pk):
    new(pk).update(status="paid")
    mail()


# Races


@atomic
def award(pk):
    order = Order.objects.get(pk=pk)
    provider.pause()
    order.points += 5
    order.save()


@atomic
def add_book(pk):
    """The lookup comes before the lock that should prevent duplicates."""
    exists = Item.objects.filter(order=pk).exists()
    Order.objects.select_for_update().get(pk=pk)
    if not exists:
        Item.objects.create(order_id=pk)


@atomic
def add_book_ok(pk):
    Order.objects.select_for_update().get(pk=pk)
    if not Item.objects.filter(order=pk).exists():
        Item.objects.create(order_id=pk)


@atomic
def advisory_lock_ok(pk):
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_xact_lock(%s)", [pk])
    Item.objects.get_or_create(order_id=pk)


_lock = threading.Lock()


@rerun
def thread_lock_ok(pk):
    with _lock, transaction.atomic():
        Item.objects.get_or_create(order_id=pk)


@rerun
def polled_lock_ok(pk):
    while not cache.add("lock", 1, 10):
        time.sleep(0.1)
    try:
        Item.objects.get_or_create(order_id=pk)
    finally:
        cache.delete("lock")


@shared_task(sekali={"atomic": True, "resource": "order:{pk}"})
def resource_ok(pk):
    Item.objects.get_or_create(order_id=pk)


@atomic
def constraint_ok(pk):
    if not Receipt.objects.filter(order=pk).exists():
        Receipt.objects.create(order_id=pk)


@operation
def add_book_operation(pk: int):
    Item.objects.get_or_create(order_id=pk)


@rerun
def remind(pk):
    if new(pk).exists():
        mail()
        new(pk).update(status="reminded")


@rerun
def send_each_time_ok(pk):
    """Two calls send two mails, whether they overlap or not."""
    mail(Order.objects.get(pk=pk).status)


@atomic
def nightly():
    for order in Order.objects.all():
        Item.objects.get_or_create(order=order)


# Outside calls that fail


@rerun
@alone
def dun(pk):
    """The saved status turns the retry away."""
    if new(pk).update(status="overdue"):
        provider.notify("Please pay.")


@rerun
@alone
def charge(pk):
    if new(pk).exists():
        provider.charge(500, str(uuid.uuid4()))
        new(pk).update(status="paid")


@rerun
@alone
def charge_ok(pk):
    if order := new(pk).first():
        new(pk).update(attempts=F("attempts") + 1)
        provider.charge(500, f"charge-{order.uuid}")
        provider.track("paid")
        new(pk).update(status="paid")


@rerun
@alone
def look_up_first_ok(pk):
    if not provider.was_charged(pk):
        provider.charge(500)
    new(pk).update(status="paid")


@shared_task(sekali={"rerun_lost": False})
@alone
def ask_a_person_ok(pk):
    if new(pk).exists():
        provider.charge(500)
        new(pk).update(status="paid")


@shared_task(autoretry_for=ERRORS, max_retries=2, sekali={"rerun_lost": False})
@alone
def post(pk):
    requests.post(CHARGES, json={"amount": 500}, timeout=1).raise_for_status()


@rerun
@alone
def post_ok(pk):
    headers = {"Idempotency-Key": f"charge-{pk}"}
    requests.post(CHARGES, json={"amount": 500}, headers=headers, timeout=1).raise_for_status()


@rerun
@alone
def ignore_status(pk):
    httpx.post(CHARGES, json={"dedup_key": pk})
    new(pk).update(status="paid")


@rerun
@alone
def ignore_status_ok(pk):
    httpx.post(CHARGES, json={"dedup_key": pk}).raise_for_status()
    new(pk).update(status="paid")


@shared_task
@alone
def give_up(pk):
    try:
        httpx.post(CHARGES, json={"dedup_key": pk}).raise_for_status()
    except httpx.HTTPError:
        return
    new(pk).update(status="paid")


@operation
@alone
def post_operation(pk: int):
    httpx.post(CHARGES, json={"order": pk}).raise_for_status()


@rerun
def hide(pk):
    try:
        mail()
    except Exception:
        log.exception("No mail.")


@rerun
def optional_message_ok(pk):
    Order.objects.filter(pk=pk).update(status="paid")
    with contextlib.suppress(requests.RequestException):
        requests.post(CHARGES, json={"text": "Paid."}, timeout=1)


@shared_task(bind=True, max_retries=2)
def handler(self, pk):
    try:
        requests.get(CHARGES, timeout=1).raise_for_status()
    except requests.RequestException as error:
        log.warning("Status %s.", error.response.status_code)
        raise self.retry() from error


@shared_task(bind=True, max_retries=2)
def handler_ok(self, pk):
    try:
        requests.get(CHARGES, timeout=1).raise_for_status()
    except requests.RequestException as error:
        raise self.retry() from error


class Crashing(Task):
    def on_failure(self, _error, _id, _args, kwargs, _info):
        new(kwargs["pk"]).update(status="failed")


@shared_task(base=Crashing)
def on_failure(pk):
    requests.get(CHARGES, timeout=1).raise_for_status()


@shared_task(autoretry_for=ERRORS, max_retries=2)
def row_first(pk):
    Item.objects.create(order_id=pk)
    mail()


@shared_task
def never_tested(pk):
    pass
