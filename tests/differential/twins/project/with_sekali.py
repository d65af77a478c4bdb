"""Each need with Sekali, as the manual teaches it. ``plain`` has the same names.

A function without ``@shared_task`` is a helper, or a view under ``ATOMIC_REQUESTS``.
"""

import os

import httpx
from celery import Celery, shared_task
from django.db import transaction
from django.http import JsonResponse

from locks import Lease, leased
from locks.cache import cached
from operations import Dependency
from operations.api import idempotent
from operations.celery import task_options
from tests.differential.twins.project import work
from tests.differential.twins.project.models import Account, Document, Product
from tests.differential.twins.world import world

# The README's example. Its backoff is short here, so that an error can outlast the retries.


@idempotent(required=True)
def create_order(request):
    order = work.save_order(request)
    charge_order.delay(order.pk)
    return JsonResponse({"id": order.pk}, status=201)


@shared_task(sekali={"rerun_lost": True})
@leased("order:{pk}", ttl=30)
def charge_order(pk):
    work.pay(pk)


# Options


def import_in_chunks(pk):
    import_entries.chunks([(pk, ["a"], None)], 1).delay()


def upgrade_in_chunks(pks):
    make_paid.chunks([(pk,) for pk in pks], len(pks)).delay()


@shared_task(sekali={"rerun_lost": True})
def make_paid(pk):
    world.gate(f"upgrading {pk}")
    Account.objects.filter(pk=pk).update(plan="paid")


def receive_event(event):
    handle_event.delay(event)


@shared_task
def handle_event(_event):
    world.note("event", "handled")


@shared_task(sekali={"resource": "prices", "order": "fifo"})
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
    send_mails.apply_async([["new reminder"]])
    raise PermissionError("The appointment can't be moved.")


@shared_task
def draw_preview():
    work.render(1)


def start_drawing():
    return draw_preview.delay().id


def stop_drawing(task_id):
    draw_preview.AsyncResult(task_id).revoke(terminate=True)
    world.gate("revoked")


@shared_task(sekali={"atomic": True})
def open_account(pk):
    work.open_account(pk)


@shared_task(sekali={"atomic": True})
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


@shared_task(sekali={"atomic": True})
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

export = idempotent(work.export)
export_for_client = idempotent(scope=work.client_of)(work.export)


# Leases


@shared_task
@leased("account:{pk}", ttl=30)
def debit(pk, entry):
    work.book(pk, entry)


@leased("account:{pk}", ttl=30)
def book(pk, entry):
    work.book(pk, entry)


@shared_task
def debit_through_helper(pk, entry):
    book(pk, entry)


@shared_task(sekali={"atomic": True})
@leased("account:{pk}", ttl=30)
def debit_atomically(pk, entry):
    work.book(pk, entry)


@shared_task(sekali={"atomic": True})
@leased("account:{pk}", ttl=30)
def debit_with_receipt(pk, entry):
    work.book(pk, entry)
    work.mail("receipt")


@shared_task(sekali={"atomic": True})
def transfer(source, target):
    book(source, "out")
    book(target, "in")


def transfer_in_view(source, target):
    with Lease(f"account:{source}", ttl=30, wait=600):
        work.book(source, "out")
    with Lease(f"account:{target}", ttl=30, wait=600):
        work.book(target, "in")


def check_out(pk, order):
    with Lease(f"account:{pk}", ttl=30, wait=600):
        world.note("charge", order)
        work.book(pk, order)
    world.gate(f"responding to {order}")


def edit(pk, version):
    Document.objects.filter(pk=pk).update(version=version)
    render_preview.delay_on_commit(pk, version)


@shared_task(sekali={"unique": "document:{pk}", "debounce": 0.2})
@leased("preview:{pk}", ttl=30)
def render_preview(pk, version):
    work.render(version)


# The cache


@cached(ttl=600)
def token(pk):
    return work.log_in()


def ask_provider(pk):
    if not work.is_accepted(token(pk)):
        token.invalidate(pk)
        raise PermissionError("The provider has rejected the token.")


@cached(ttl=600)
def plan(pk):
    return work.load_plan(pk)


def set_plan(pk, name):
    Account.objects.filter(pk=pk).update(plan=name)
    plan.invalidate(pk)


@shared_task(sekali={"invalidates": [plan.on(pk="{pk}")]})
def upgrade(pk):
    Account.objects.filter(pk=pk).update(plan="pro")
    work.mail(plan(pk))
    send_invoice.delay(pk)
    world.gate("upgraded")


@shared_task
def send_invoice(pk):
    work.mail(plan(pk))


# A refresh of the stock. Its backoff ends at a second, so that an outage can outlast the retries.

SUPPLIER = Dependency("supplier", connect_timeout=2, total_timeout=10, failures=[httpx.HTTPError])


@cached(ttl=600)
def stock(sku):
    return Product.objects.get(sku=sku).available


@shared_task(
    autoretry_for=(httpx.HTTPError,),
    retry_backoff=5,
    retry_backoff_max=1,
    retry_jitter=True,
    max_retries=10,
    **task_options(rerun_lost=True, dependencies=["supplier"], invalidates=[stock.on(sku="{sku}")]),
)
@leased("stock:{sku}", ttl=30)
def refresh_stock(sku):
    with SUPPLIER.call():
        quantity = work.offered_quantity()
    Product.objects.filter(sku=sku).update(available=quantity)
    world.gate("saved")


def show_offer():
    with SUPPLIER.call():
        return work.offered_quantity()


def count_stock(sku):
    with Lease(f"stock:{sku}", ttl=30):
        world.gate("counting")


def breaker_state():
    """Only for the test, which must know that a fault has opened the breaker."""
    return SUPPLIER.status().state
