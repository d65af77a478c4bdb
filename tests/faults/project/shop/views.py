from django.db import transaction
from django.http import HttpResponse
from django.urls import path

from operations.api import idempotent
from shop import tasks
from shop.models import Item, Order


@transaction.atomic
def submit(request, pk):
    tasks.new(pk).update(status="submitted")
    transaction.on_commit(lambda: tasks.send_ok.delay(pk))
    return HttpResponse()


@transaction.atomic
def submit_ok(request, pk):
    tasks.new(pk).update(status="submitted")
    tasks.send_ok.delay_on_commit(pk)
    return HttpResponse()


def revoke(request, pk):
    """Each revocation adds a free licence."""
    if tasks.new(pk).exists():
        with transaction.atomic():
            Order.objects.filter(pk=pk).update(status="revoked")
            Item.objects.create(order_id=pk)
    return HttpResponse()


@transaction.atomic
def revoke_ok(request, pk):
    if tasks.new(pk).select_for_update().exists():
        Order.objects.filter(pk=pk).update(status="revoked")
        Item.objects.create(order_id=pk)
    return HttpResponse()


@idempotent(atomic=True)
def idempotent_ok(request, pk):
    Item.objects.get_or_create(order_id=pk)
    return HttpResponse()


@transaction.atomic
def send_draft(request, pk):
    if Order.objects.get(pk=pk).status == "new":
        Order.objects.filter(pk=pk).update(status="sent")
        tasks.hide.delay(pk)
    return HttpResponse()


@transaction.atomic
def send_draft_ok(request, pk):
    Order.objects.get(pk=pk)
    if tasks.new(pk).update(status="sent"):
        tasks.hide.delay(pk)
    return HttpResponse()


def create_ok(request, pk):
    """Two equal POSTs make two rows, whether they overlap or not."""
    Item.objects.create(order=Order.objects.get(pk=pk))
    return HttpResponse()


VIEWS = [submit, submit_ok, revoke, revoke_ok, idempotent_ok, send_draft, send_draft_ok, create_ok]
urlpatterns = [path(f"{view.__name__}/<int:pk>/", view) for view in VIEWS]
