"""Three ordinary views of a form, each with and without ``@idempotent``."""

import random

from django import forms
from django.contrib import messages
from django.contrib.auth.decorators import login_required
from django.http import HttpResponse, HttpResponseRedirect
from django.urls import path

from operations.api import idempotent
from tests.bench.shop import root_urls, tool
from tests.bench.shop.models import Order

#: A table of 50 KB with random numbers, which compresses about as well as a real page.
ROW = '<tr><td><a href="/orders/{0}">Order {0}</a></td><td class="price">{1:.2f}</td></tr>\n'
_chance = random.Random(0)
PAGE = "".join(ROW.format(_chance.getrandbits(40), _chance.random()) for _ in range(600))[:50_000]


class OrderForm(forms.ModelForm):
    class Meta:
        model = Order
        fields = ("sku", "quantity")


def order(request, *, starts_task):
    saved = OrderForm(request.POST, instance=Order(user=request.user)).save()
    if starts_task:
        tool().send("purchase", saved.pk)
    messages.success(request, "Thank you for your order.")
    return HttpResponseRedirect("/orders")


def order_with_page(request):
    OrderForm(request.POST, instance=Order(user=request.user)).save()
    return HttpResponse(PAGE)


urlpatterns = [
    path("page/plain", login_required(order_with_page)),
    path("page/sekali", login_required(idempotent(atomic=True)(order_with_page))),
    *(
        path(f"{name}/{way}", login_required(view), {"starts_task": name == "task"})
        for name in ("row", "task")
        for way, view in {"plain": order, "sekali": idempotent(atomic=True)(order)}.items()
    ),
    *root_urls.urlpatterns,
]
