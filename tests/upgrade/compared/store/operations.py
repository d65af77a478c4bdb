import os
from datetime import date

from celery import Celery

from operations import Refused, operation
from operations.celery import make_durable

app = Celery("store", broker=os.environ["REDIS_URL"])
make_durable(app, keep_arguments=True)


def check_fixed(customer_id):
    if customer_id >= 100 and "BROKEN" in os.environ:
        raise ValueError("It is broken.")


@app.task(name="mail.send")
def send(customer_id, subject="Hello"):
    check_fixed(customer_id)
    return f"{subject}, {customer_id}"


@app.task(name="mail.export", queue="slow")
def export(customer_id: int, since: date | None = None, dry_run: bool = True):
    return repr((customer_id, since, dry_run))


@operation("billing.charge", max_retries=0)
def charge(customer_id: int, cents: int = 100) -> int:
    check_fixed(customer_id)
    if cents < 0:
        raise Refused("negative", "The amount is negative.")
    return cents
