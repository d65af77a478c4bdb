import hashlib
import inspect
import time

from django.db import transaction
from django.db.models import F
from django.http import HttpResponseBadRequest
from django.shortcuts import redirect
from django.template import engines
from django.template.response import TemplateResponse

from inventory.models import Product
from locks import Lease
from operations.api import idempotent
from purchases import storefront
from tests.failure_lab.forms import gate

_write_review = inspect.unwrap(storefront.write_review)
_CART = '<p>Cart: {{ cart }}</p><form method="post">{% csrf_token %}<button>Pay</button></form>'


@idempotent(atomic=True)
def review_with_photo(request):
    """The shop's form with an optional photo, and a count of photos that only a lease protects."""
    if request.method != "POST":
        return _write_review(request)
    photo = request.FILES.get("photo")
    if photo and hashlib.sha256(photo.read()).hexdigest() != request.POST["checksum"]:
        return HttpResponseBadRequest("The photo is damaged.")
    with Lease("reviews", ttl=5, wait=60):
        counted = Product.objects.get().available
        response = _write_review(request)
        Product.objects.update(available=counted + bool(photo))
    time.sleep(0.2)  # if the lease ended before the commit, the next holder would read an old count
    return response


@idempotent(atomic=True)
def checkout(request):
    """Count a payment, empty the cart, and stop at the gate after the commit."""
    if request.method == "POST":
        Product.objects.update(available=F("available") + 1)
        request.session["cart"] = "empty"
        transaction.on_commit(transaction.atomic(gate.pass_through))
        if "redirect" in request.GET:
            return redirect(request.path)
    context = {"cart": request.session.setdefault("cart", "pen")}
    return TemplateResponse(request, engines["django"].from_string(_CART), context)
