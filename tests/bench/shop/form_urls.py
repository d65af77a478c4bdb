"""Two ordinary views of a form, each with and without ``@idempotent``."""

from django import forms
from django.contrib import messages
from django.contrib.auth.decorators import login_required
from django.http import HttpResponseRedirect
from django.urls import path

from operations.api import idempotent
from tests.bench.shop import root_urls, tool
from tests.bench.shop.models import Order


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


urlpatterns = [
    *(
        path(f"{name}/{way}", login_required(view), {"starts_task": name == "task"})
        for name in ("row", "task")
        for way, view in {"plain": order, "sekali": idempotent(order)}.items()
    ),
    *root_urls.urlpatterns,
]
