import hashlib
import inspect
import time

from django.http import HttpResponseBadRequest

from inventory.models import Product
from locks import Lease
from operations.api import idempotent
from purchases import storefront

_write_review = inspect.unwrap(storefront.write_review)


@idempotent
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
