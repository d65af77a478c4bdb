"""Run by an earlier release: leave purchases open and dead, with and without a charge."""

import httpx
import redis
from django.conf import settings
from django.contrib.auth.models import User
from django.db.models.functions import Now
from earlier import execute, submit

from inventory.models import Product
from operations.models import Operation

Product.objects.create(sku="a", name="A", price_minor=100, currency="eur", available=10)
owner, kind = User.objects.create(username="buyer").pk, "purchases.purchase"
locks_url = getattr(settings, "SEKALI_LOCKS_URL", None) or settings.LOCKS_URL
for fault in ({"mode": "error"}, {"mode": "drop_reply", "reads": True}):
    url = settings.STRIPE_API_BASE.replace("gateway", "faults")
    httpx.put(url, json={"gateway": fault}, trust_env=False)
    for attempts in (1, 5):
        key = f"{fault['mode']}-{attempts}"
        id = submit(kind, owner=owner, key=key, data={"sku": "a"}).operation["id"]
        for _ in range(attempts):
            redis.from_url(locks_url).flushdb()  # keeps the breaker closed
            Operation.objects.filter(pk=id).update(not_before=Now())
            execute(id, kind, process="old:1")
