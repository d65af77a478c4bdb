"""The code that both twins share, because it needs neither Celery, a lock nor a cache."""

import asyncio
import json
from contextlib import suppress

import httpx
from django.db import IntegrityError
from django.http import JsonResponse

from tests.differential.twins.project.models import Account, Order
from tests.differential.twins.world import world


def mail(text):
    world.note("mail", text)
    world.gate(f"mailed {text}")


def open_account(pk):
    with suppress(IntegrityError):
        Account.objects.create(pk=pk)


def sign_up(send_mails):
    async def talk_to_services():
        send_mails.delay(["welcome"])

    asyncio.run(talk_to_services())
    raise PermissionError("The customer is banned.")


def remind(pks):
    for account in Account.objects.filter(pk__in=pks, is_reminded=False).order_by("pk"):
        mail(account.pk)
        account.is_reminded = True
        account.save()


def book(pk, entry):
    """Read, change and write a row. Without a lock, that loses updates."""
    account = Account.objects.get(pk=pk)
    world.gate(f"booking {entry}")
    account.entries.append(entry)
    account.save()


def import_entries(pk, entries, announcement):
    if announcement:
        mail(announcement)
    for entry in entries:
        book(pk, entry)


def client_of(request):
    """Return the client of a token such as "north.1". The client has no Django user."""
    return request.headers["Authorization"].removeprefix("Bearer ").partition(".")[0]


def export(request):
    world.note("export", client_of(request))
    return JsonResponse({"client": client_of(request)}, status=201)


def render(version):
    world.gate(f"rendering {version}")
    world.note("preview", version)


def load_plan(pk):
    plan = Account.objects.get(pk=pk).plan
    world.note("load", plan)
    world.gate("loaded")
    return plan


def log_in():
    """Return a provider's token, which is valid until the provider revokes it."""
    return f"token {len(world.noted('revocation'))}"


def is_accepted(token):
    return token == log_in()


def offered_quantity():
    """Ask the supplier, whose quantity the test has set. With None, the supplier is down."""
    quantity = world.noted("supplier")[-1]
    if quantity is None:
        raise httpx.ConnectError("The supplier is down.")
    world.gate("supplier")
    return quantity


def save_order(request):
    return Order.objects.create(customer_id=json.loads(request.body)["customer"])


def pay(pk):
    unpaid = Order.objects.filter(pk=pk, status="unpaid")
    if order := unpaid.first():
        charge_card(idempotency_key=f"charge-{order.uuid}")
        unpaid.update(status="paid")


def charge_card(idempotency_key):
    """Ask the payment provider, which charges once for each key."""
    world.note("payment request", idempotency_key)
    if world.noted("provider")[-1:] == ["down"]:
        raise httpx.ConnectError("The provider is down.")
    if idempotency_key not in world.noted("charge"):
        world.note("charge", idempotency_key)
    world.gate("charged")
