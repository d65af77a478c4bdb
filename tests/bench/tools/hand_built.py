"""What ``task_endpoint`` does, with a table of keys, a redis-py lock and django-celery-results."""

from tests.bench.tools.celery import app  # isort: skip  (it sets Django up)

import hashlib
import json
import os

import redis
from django.db import IntegrityError
from redis.exceptions import LockError
from rest_framework.decorators import api_view
from rest_framework.response import Response

from tests.bench.shop import work
from tests.bench.shop.models import RequestKey

_redis = redis.Redis.from_url(os.environ["LOCKS_URL"])


@app.task(autoretry_for=(LockError,), **work.ENDPOINT_TASK)
def sell(sku, quantity):
    with _redis.lock(f"lock:{sku}", timeout=30, blocking=False):
        order = work.sell(sku, quantity)
        _redis.delete(f"stock:{sku}")
    return order


def submit(request):
    """A new key costs one statement."""
    purchase = work.PurchaseRequest(data=request.data)
    purchase.is_valid(raise_exception=True)
    digest = hashlib.sha256(json.dumps(purchase.validated_data).encode()).hexdigest()
    key = {"user": request.user, "key": request.headers["Idempotency-Key"]}
    try:
        row = RequestKey.objects.create(**key, digest=digest)
    except IntegrityError:
        row = RequestKey.objects.get(**key)
    else:
        sell.apply_async(kwargs=purchase.validated_data, task_id=str(row.pk))
    return Response({"id": row.pk}, status=202 if row.digest == digest else 422)


def view():
    return api_view(["POST"])(submit)
