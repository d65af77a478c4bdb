"""What the benchmark runs inside the project. The last line of the output is the result as JSON."""

import itertools
import json
import re
import sys
import time
from datetime import timedelta
from pathlib import Path

import django
from django.core.management import call_command
from django.db import transaction

from tests.bench.shop import CUSTOMERS, GROUP, MODULE, PRODUCTS, TOOL, tool


def migrate():
    call_command("migrate", verbosity=0)


def manage(*arguments):
    call_command(*arguments)


def install():
    """Create tables, products and customers. Return the ``Authorization`` headers by scheme."""
    from django.contrib.auth.models import User
    from rest_framework.authtoken.models import Token

    from tests.bench.shop.models import Order, Product

    migrate()
    if TOOL in ("dbos", "pgqueuer"):
        tool().install()
    Product.objects.bulk_create(Product(sku=f"sku-{n}", available=10**15) for n in range(PRODUCTS))
    users = User.objects.bulk_create(User(username=f"customer-{n}") for n in range(CUSTOMERS))
    # On an empty table PostgreSQL would keep a plan that reads all orders for each foreign key.
    Order.objects.bulk_create(Order(user=user, quantity=1, status="done") for user in users * 3)
    with transaction.atomic():
        headers = {"Token": [f"Token {Token.objects.create(user=user).key}" for user in users]}
        if TOOL == "sekali":
            from operations.http import tokens

            issued = [tokens.issue(user, "bench", timedelta(days=1)) for user in users]
            headers["Bearer"] = [f"Bearer {token}" for token in issued]
    return headers


def browsers():
    """Log in some customers. Return the cookies of each, and the CSRF token of a page."""
    from django.contrib.auth.models import User
    from django.http import HttpRequest
    from django.middleware.csrf import get_token
    from django.test import Client

    found = []
    for user in User.objects.all()[:20]:
        client, page = Client(), HttpRequest()
        client.force_login(user)
        token, session = get_token(page), client.session.session_key
        found.append((f"sessionid={session}; csrftoken={page.META['CSRF_COOKIE']}", token))
    return found


def purchases(job, count):
    """Leave what so many POST requests would leave."""
    from tests.bench.shop.models import Order

    orders = [
        Order(user_id=1 + n % CUSTOMERS, sku=f"sku-{n % PRODUCTS}", quantity=1)
        for n in range(count)
    ]
    with transaction.atomic():
        for order in Order.objects.bulk_create(orders):
            if MODULE == "sekali":
                tool().JOBS[job].using(owner=order.user_id, key=str(order.pk)).enqueue(order.pk)
            else:
                tool().send(job, order.pk)


def enqueue(job, count):
    with transaction.atomic():
        for number in range(count):
            tool().send(job, number)


def keep_enqueueing():
    from tests.bench.shop.work import count_job

    send = tool().send
    for number in itertools.count():
        send("noop", number)
        count_job()


def keep_sending_groups():
    from celery import group

    from tests.bench.shop.work import count_job

    task = tool().JOBS["noop"]
    while True:
        group(task.s(number) for number in range(GROUP)).delay()
        count_job(GROUP)


def loop(method, count):
    """Time one transaction that calls a Celery task for each row, after one that warms up."""
    call = getattr(tool().JOBS["noop"], method)
    for size in (20, count):
        started, cpu = time.monotonic(), time.process_time()
        with transaction.atomic():
            for number in range(size):
                call(number)
    return _figures(count, started) | {"CPU seconds": time.process_time() - cpu}


def send_all(job, count):
    tool().send_all(job, range(count))


def enqueue_many(job, count):
    started, cpu = time.monotonic(), time.process_time()
    tool().JOBS[job].enqueue_many({"number": number} for number in range(count))
    return _figures(count, started) | {"CPU seconds": time.process_time() - cpu}


def enqueue_one(job, number, days=0):
    started = time.monotonic()
    tool().JOBS[job].using(run_after=timedelta(days=days)).enqueue(number)
    return _figures(1, started)


def schedule(job):
    """Store a schedule whose first run is a month away."""
    tool().JOBS[job].schedule("original", every=timedelta(days=30), arguments={"number": 0})


def beside_backlog(function, *arguments):
    from tests.bench.shop import backlog

    return getattr(backlog, function)(*arguments)


def of_tool(function, *arguments):
    return getattr(tool(), function)(*arguments)


def cache_hits(reader, items, count, keys):
    from tests.bench.shop.cache_hits import measure

    return measure(reader, items, count, keys)


def async_twins(action, items, count):
    from tests.bench.shop.async_twins import measure

    return measure(action, items, count)


def work():
    tool().work()


def _figures(count, started):
    rate = count / (time.monotonic() - started)
    peak = int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1])
    return {"started": started, "per second": rate, "MiB": peak / 1024}


if __name__ == "__main__":
    django.setup()
    result = globals()[sys.argv[1]](*map(json.loads, sys.argv[2:]))
    sys.stdout.write(f"\n{json.dumps(result)}\n")
