"""Each need on plain Celery, Django and redis-py. ``with_sekali`` has the same names.

A function without ``@shared_task`` is a helper, or a view under ``ATOMIC_REQUESTS``.
"""

import os

import httpx
from celery import Celery, shared_task
from celery.exceptions import SoftTimeLimitExceeded
from django.core.cache import cache
from django.db import OperationalError, transaction
from django.http import JsonResponse
from redis import Redis

from tests.differential.twins.project import work
from tests.differential.twins.project.models import Account, Document, Product
from tests.differential.twins.world import world

redis = Redis.from_url(os.environ["REDIS_URL"])

# The README's example. Its backoff ends at a second here, so that an error can outlast the retries.


def create_order(request):
    order = work.save_order(request)
    charge_order.delay_on_commit(order.pk)
    return JsonResponse({"id": order.pk}, status=201)


@shared_task(
    autoretry_for=(httpx.HTTPError, OperationalError, SoftTimeLimitExceeded),
    retry_backoff=5,
    retry_backoff_max=1,
    max_retries=10,
    soft_time_limit=60,
)
def charge_order(pk):
    with redis.lock(f"order:{pk}", timeout=30):
        work.pay(pk)


# Options


def import_in_chunks(pk):
    import_entries.chunks([(pk, ["a"], None)], 1).delay()


def upgrade_in_chunks(pks):
    make_paid.chunks([(pk,) for pk in pks], len(pks)).delay()


@shared_task
def make_paid(pk):
    world.gate(f"upgrading {pk}")
    Account.objects.filter(pk=pk).update(plan="paid")


def receive_event(event):
    handle_event.delay(event)


@shared_task
def handle_event(_event):
    world.note("event", "handled")


@shared_task
def publish_price(price):
    world.note("price", int(price))


def import_by_name(pk, entries):
    """Send a plain message, as ``celery call`` in another project does."""
    with Celery(set_as_current=False, fixups=[]) as other:
        other.send_task(import_entries.name, [pk, entries, None])


# Deploys


def order_receipt_by_sms():
    send_receipt.apply_async(kwargs={"channel": "sms"}, queue="receipts")


def order_receipt_and_survey():
    survey = send_survey.si().set(queue="receipts")
    close_order.apply_async(["shipped"], queue="receipts", link=survey)


if "OLD_CODE" in os.environ:

    @shared_task
    def send_receipt():
        world.note("receipt", "old")

else:

    @shared_task
    def send_receipt(channel="mail"):
        world.note("receipt", "sent")

    @shared_task
    def send_survey():
        world.note("receipt", "sent")


# Transactions


def schedule_reminder(countdown):
    return send_mails.apply_async([["reminder"]], countdown=countdown).id


def replace_reminder(task_id):
    send_mails.AsyncResult(task_id).revoke()
    send_mails.apply_async_on_commit([["new reminder"]])
    raise PermissionError("The appointment can't be moved.")


@shared_task
def draw_preview():
    work.render(1)


def start_drawing():
    return draw_preview.delay().id


def stop_drawing(task_id):
    draw_preview.AsyncResult(task_id).revoke(terminate=True)
    world.gate("revoked")


@shared_task
@transaction.atomic
def open_account(pk):
    work.open_account(pk)


@shared_task
@transaction.atomic
def sign_up():
    work.sign_up(send_mails)


# Lost workers


@shared_task
def send_mails(addresses):
    for address in addresses:
        work.mail(address)


@shared_task
def send_reminders(pks):
    work.remind(pks)


@shared_task(acks_late=True)
@transaction.atomic
def import_with_acks_late(pk, entries, announcement):
    work.import_entries(pk, entries, announcement)


@shared_task
@transaction.atomic
def import_entries(pk, entries, announcement):
    work.import_entries(pk, entries, announcement)


@shared_task(queue="payments")
def charge(is_declined=False):
    world.gate("charging")
    if is_declined:
        raise PermissionError("The card was declined.")


@shared_task
def close_order(how):
    world.note(how, "order")


def place_order(is_declined=False):
    links = {"link": close_order.si("shipped"), "link_error": close_order.si("refunded")}
    charge.apply_async([is_declined], **links)


def place_urgent_order(time_limit):
    charge.apply_async(time_limit=time_limit, link_error=close_order.si("refunded"))


# Outages of the database


@shared_task(queue="payments")
def charge_and_mail(address):
    world.gate("charging")
    send_mails.delay([address])


def charge_and_remind(pk):
    charge.apply_async(link=send_reminders.si([pk]))


# Requests. These views get the request itself.

export = export_for_client = work.export


# Leases


@shared_task
def debit(pk, entry):
    with redis.lock(f"account:{pk}", timeout=30):
        work.book(pk, entry)


def book(pk, entry):
    with redis.lock(f"account:{pk}", timeout=30):
        work.book(pk, entry)


@shared_task
def debit_through_helper(pk, entry):
    book(pk, entry)


def book_with_row_lock(pk, entry):
    Account.objects.select_for_update().get(pk=pk)
    work.book(pk, entry)


@shared_task
@transaction.atomic
def debit_atomically(pk, entry):
    book_with_row_lock(pk, entry)


@shared_task
@transaction.atomic
def debit_with_receipt(pk, entry):
    book_with_row_lock(pk, entry)
    work.mail("receipt")


@shared_task
@transaction.atomic
def transfer(source, target):
    book_with_row_lock(source, "out")
    book_with_row_lock(target, "in")


def transfer_in_view(source, target):
    book_with_row_lock(source, "out")
    book_with_row_lock(target, "in")


def check_out(pk, order):
    with redis.lock(f"account:{pk}", timeout=30):
        world.note("charge", order)
        work.book(pk, order)
    world.gate(f"responding to {order}")


def edit(pk, version):
    Document.objects.filter(pk=pk).update(version=version)
    render_preview.apply_async_on_commit([pk, version], countdown=0.2)


@shared_task
def render_preview(pk, version):
    with redis.lock(f"preview:{pk}", timeout=30):
        if Document.objects.get(pk=pk).version == version:
            work.render(version)


# The cache


def ask_provider(pk):
    if not work.is_accepted(cache.get_or_set(f"token:{pk}", work.log_in, 600)):
        cache.delete(f"token:{pk}")
        raise PermissionError("The provider has rejected the token.")


def plan(pk):
    return cache.get_or_set(f"plan:{pk}", lambda: work.load_plan(pk), 600)


def set_plan(pk, name):
    Account.objects.filter(pk=pk).update(plan=name)
    transaction.on_commit(lambda: cache.delete(f"plan:{pk}"))


@shared_task
def upgrade(pk):
    Account.objects.filter(pk=pk).update(plan="pro")
    cache.delete(f"plan:{pk}")
    work.mail(plan(pk))
    send_invoice.delay(pk)
    world.gate("upgraded")


@shared_task
def send_invoice(pk):
    work.mail(plan(pk))


# A refresh of the stock. Its backoff ends at a second, so that an outage can outlast the retries.


def stock(sku):
    return cache.get_or_set(f"stock:{sku}", lambda: Product.objects.get(sku=sku).available, 600)


@shared_task(
    autoretry_for=(httpx.HTTPError,),
    retry_backoff=5,
    retry_backoff_max=1,
    retry_jitter=True,
    max_retries=10,
)
def refresh_stock(sku):
    with redis.lock(f"stock:{sku}", timeout=30):
        quantity = work.offered_quantity()
        Product.objects.filter(sku=sku).update(available=quantity)
        world.gate("saved")
        cache.delete(f"stock:{sku}")


def show_offer():
    return work.offered_quantity()


def count_stock(sku):
    with redis.lock(f"stock:{sku}", timeout=30):
        world.gate("counting")
