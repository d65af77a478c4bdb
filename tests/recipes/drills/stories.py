"""One ordinary use of each recipe.

A story creates its rows, and returns two functions. The first does what a user or beat would do.
The second returns what the provider and the customer have got, apart from mail.
"""

import hmac
import json
import uuid
from datetime import date, timedelta

from catalog.models import Article, Import
from catalog.tasks import start_import
from crm.models import Contact, Token
from crm.tasks import copy_contacts
from django.conf import settings
from django.contrib.auth.models import User
from django.db import transaction
from django.utils import timezone
from drills.outside import world
from exports.models import Export, Sale
from exports.tasks import start_export
from hooks.models import Delivery, Endpoint
from hooks.tasks import send_event
from invoices.models import Invoice, Tenant
from mail.tasks import queue_mail
from mysite.celery import app
from newsletter.models import Issue, Subscriber
from newsletter.tasks import send_issue
from orders.models import Order
from parcels.models import Parcel
from posts.models import Post
from rates.models import Rate
from refunds.models import Payment, Refund
from refunds.tasks import request_refund
from rest_framework.test import APIClient
from seats.models import Concert, Ticket
from stock.models import Product
from stock.tasks import refresh_stock
from tenants.models import Report
from tenants.models import Tenant as Organization
from tenants.tasks import create_report, delete_tenant
from trips.models import Trip
from trips.tasks import book_trip
from usage.models import Usage


def column(model, name):
    return sorted(model.objects.values_list(name, flat=True))


def customer(recipe):
    return User.objects.get_or_create(username=recipe, email=f"a@{recipe}.test")[0]


def beat(entry):
    return app.tasks[app.conf.beat_schedule[entry]["task"]].delay


def request(recipe, url, **data):
    """Return a function that sends one request, with the same key each time."""
    client = APIClient(headers={"Idempotency-Key": str(uuid.uuid4())})
    client.force_authenticate(customer(recipe))
    return lambda: client.post(url, data, format="json")


def sign(secret, text):
    return hmac.new(secret.encode(), text.encode(), "sha256").hexdigest()


def courier_posts(body, signature=None):
    if signature is None:
        signature = sign(settings.COURIER_SECRET, body)
    client = APIClient(headers={"X-Signature": signature})
    return client.post("/hooks/courier/", body, content_type="application/json").status_code


def endpoint(name):
    return Endpoint.objects.create(url=f"{settings.PROVIDER_URL}/hook/{name}?token=hush")


def orders():
    return (
        request("orders", "/orders/", sku="pen"),
        lambda: [world.effects["/shipments"], column(Order, "is_shipped")],
    )


def refunds():
    payment = Payment.objects.create(charge_id="c1", amount=500, email="a@refunds.test")
    return (
        lambda: request_refund(payment),
        lambda: [world.effects["/refunds"], column(Refund, "status")],
    )


def trips():
    @transaction.atomic
    def start():
        book_trip("a", "free", 100)
        book_trip("b", "full", 200)

    return start, lambda: [
        sorted(charge["amount"] for charge in world.effects["/charges"]),
        world.effects["/rooms"],
        world.effects["/reversals"],
        column(Trip, "status"),
    ]


def usage():
    for units in (3, 4):
        Usage.objects.create(tenant="acme", units=units)
    return beat("usage"), lambda: [report["units"] for report in world.effects["/usage"]]


def invoices():
    Tenant.objects.create(email="a@invoices.test", fee=1250, joined=date(2020, 1, 1))
    Tenant.objects.create(email="new@invoices.test", fee=1, joined=date.max)
    return beat("invoices"), lambda: column(Invoice, "amount")


def mail():
    return lambda: queue_mail("welcome-7", "a@mail.test", "Welcome", "Hello."), list


def newsletter():
    for name in "ab":
        Subscriber.objects.create(email=f"{name}@newsletter.test")
    issue = Issue.objects.create(subject="News", body="News.")
    return lambda: send_issue.delay(issue.pk), list


def posts():
    Post.objects.create(text="due", due=timezone.now())
    Post.objects.create(text="later", due=timezone.now() + timedelta(days=1))
    return beat("posts"), lambda: [world.effects["/posts"], column(Post, "status")]


def seats():
    concert = Concert.objects.create(capacity=2)
    return (
        request("seats", f"/concerts/{concert.pk}/tickets/"),
        lambda: [column(Ticket, "number"), column(Concert, "sold")],
    )


def catalog():
    return (
        lambda: start_import("spring"),
        lambda: [
            column(Article, "name"),
            *(column(Import, name) for name in ("rows_done", "cursor", "rows_total")),
        ],
    )


def stock():
    Product.objects.create(sku="pen")
    return (
        lambda: refresh_stock.delay("pen"),
        lambda: [column(Product, "available"), [d["available"] for d in world.effects["/index"]]],
    )


def exports():
    for seller, amount in (("exports", 100), ("exports", 200), ("other", 300)):
        Sale.objects.create(seller=customer(seller), day=date(2030, 1, 2), amount=amount)
    return (
        lambda: start_export(customer("exports")),
        lambda: [e.file.read().decode().split() for e in Export.objects.filter(status="ready")],
    )


def tenants():
    leaving, staying = (Organization.objects.create(name=name) for name in ("leaving", "staying"))

    def start():
        for tenant in (leaving, staying):
            create_report.delay(tenant.pk, "2030-01")
        delete_tenant(leaving.pk)

    return start, lambda: [column(Organization, "name"), column(Report, "tenant__name")]


def rates():
    return beat("rates"), lambda: [float(value) for value in column(Rate, "value")]


def parcels():
    Parcel.objects.create(number="P-7", email="a@parcels.test")
    body = json.dumps({"id": "e1", "parcel": "P-7", "status": "in transit"})
    return lambda: courier_posts(body), lambda: column(Parcel, "status")


def hooks():
    target = endpoint("200")

    def accepted():
        """As the page tells customers: check the signature, and ignore known ids."""
        events = {
            hook["Webhook-Id"]: json.loads(hook["body"])
            for hook in world.hooks
            if hook["Webhook-Signature"]
            == sign(target.secret, "{Webhook-Id}.{Webhook-Timestamp}.{body}".format_map(hook))
        }
        return [list(events.values()), column(Delivery, "is_sent")]

    return lambda: send_event({"type": "paid"}, [target]), accepted


def crm():
    expires = timezone.now() + timedelta(hours=1)
    token = Token.objects.create(access="revoked", refresh="refresh-0", expires=expires)
    return (
        lambda: copy_contacts.delay(token.pk),
        lambda: [column(Contact, "email"), column(Token, "refresh"), world.rotations],
    )
