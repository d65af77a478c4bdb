import ctypes
import logging
import os
import signal
import time
from contextlib import contextmanager, suppress

from celery import Celery, group
from celery.exceptions import Reject
from django.db import Error, connection, transaction
from django.utils import translation

from operations.celery import make_durable


class Notes:
    """What happened to each task, in files that all processes see."""

    def __init__(self, directory):
        self.directory = directory

    def add(self, name, event):
        with (self.directory / f"{name}.notes").open("a") as file:
            file.write(f"{event}\n")
        return self.of(name).count(str(event))

    def of(self, name):
        with suppress(FileNotFoundError):
            return (self.directory / f"{name}.notes").read_text().splitlines()
        return []


class Tenant:
    """Middleware that keeps its state in the database session."""

    @contextmanager
    def around(self, claim, _captured):
        if claim.kind.name == "celery:tenant":
            select("SELECT set_config('app.tenant', 'acme', false)")
        yield


def select(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchone()[0]


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def make_app(url, notes, *, has_backend=True):  # noqa: C901, PLR0915
    is_worker = "REDIS_URL" in os.environ and "PYTEST_CURRENT_TEST" not in os.environ
    app = Celery("site", set_as_current=is_worker, fixups=None if is_worker else [])
    make_durable(app)
    app.conf.update(broker_url=url, accept_content=["json", "pickle"], worker_lost_wait=0.5)
    app.conf.result_backend = url if has_backend else None

    def task(**options):
        return lambda function: app.task(name=function.__name__, shared=is_worker, **options)(
            function
        )

    @task()
    def echo(*args):
        return args[0] if len(args) == 1 else args

    @task(sekali={"unique": "{value}"})
    def unique_echo(value):
        return value

    @task()
    def tell(*args, name):
        notes.add(name, args[0] if args else "told")

    @task()
    def errback(id):
        """With one parameter, Celery sends it as a task instead of calling it."""
        notes.add(id, "errback")

    @task(bind=True)
    def context(self):
        timeout, request = select("SHOW lock_timeout"), self.request
        flags = request.delivery_info["redelivered"], connection.in_atomic_block
        return [request.headers, request.properties["correlation_id"], timeout, *flags]

    @task()
    def tenant():
        return select("SELECT current_setting('app.tenant', true)")

    @task()
    def without_tenant():
        return tenant()

    @task()
    def calls():
        """Whether a call has opened the project's connection."""
        connection.close()
        app.tasks["echo"].delay(1)
        return connection.connection is not None

    @task(bind=True, sekali={"rerun_lost": True})
    def wait(self):
        notes.add(self.request.id, "started")
        while "go" not in notes.of(self.request.id):
            time.sleep(0.02)
        return "finished"

    @task(bind=True, sekali={"rerun_lost": True})
    def cleans_up(self):
        try:
            notes.add(self.request.id, "started")
            time.sleep(3600)
        finally:
            notes.add(self.request.id, "cleaned up")

    @task()
    def hangs(token):
        logging.getLogger("site").warning("connecting with %s from %d", token, os.getpid())
        time.sleep(3600)

    @task(sekali={"resource": "order:{order}"})
    def in_turn(order):
        notes.add(order, f"begins in {translation.get_language()}")
        time.sleep(0.1)
        notes.add(order, "ends")

    @task(bind=True)
    def hold_gil(self, seconds):
        notes.add(self.request.id, "started")
        ctypes.PyDLL(None).sleep(seconds)

    @task(bind=True, acks_late=True)
    def dies_with_acks_late(self):
        if notes.add(self.request.id, "ran") == 1:
            die()

    @task(bind=True, acks_late=True, reject_on_worker_lost=True)
    def rejected_when_lost(self):
        if notes.add(self.request.id, "ran") == 1:
            die()

    @task(bind=True, sekali={"rerun_lost": True})
    def dies(self, times):
        if notes.add(self.request.id, "ran") <= times:
            die()
        return [self.request.retries, self.request.delivery_info["redelivered"]]

    @task(bind=True, acks_late=True, reject_on_worker_lost=True, sekali={"personal": ["site"]})
    def exits(self, site):
        notes.add(self.request.id, "ran")
        raise SystemExit(f"{site} is not configured")

    @task(bind=True, retry_on_worker_lost=True, default_retry_delay=0)
    def retried_when_lost(self):
        if notes.add(self.request.id, "ran") == 1:
            die()
        return self.request.retries

    def die_after_callbacks(self, _value, id, *_):
        if notes.add(id, "succeeded") == 1:
            die()

    @task(on_success=die_after_callbacks, sekali={"rerun_lost": True})
    def dies_late():
        return 1

    @task(on_success=die_after_callbacks, sekali={"atomic": True})
    def create_then_die(name):
        from django.contrib.auth.models import Group

        return Group.objects.create(name=name).name

    @task(sekali={"atomic": True})
    def create_then_fail(name):
        from django.contrib.auth.models import Group

        Group.objects.create(name=name)
        raise KeyError(name)

    @task(bind=True)
    def retries_in_transaction(self):
        with transaction.atomic():
            if not self.request.retries:
                raise self.retry(countdown=0)
        return self.request.retries

    @task(bind=True)
    def replaced_in_transaction(self):
        with transaction.atomic():
            return self.replace(group(app.tasks["echo"].s(n) for n in (1, 2)))

    @task(bind=True)
    def retries_then_hangs(self):
        if not self.request.retries:
            self.retry(countdown=3, throw=False, time_limit=600)
            time.sleep(600)
        notes.add(self.request.id, "retried")

    @task(bind=True, max_retries=None)
    def polls(self):
        raise self.retry(countdown=0.2)

    @task(bind=True, acks_late=True)
    def requeued(self):
        notes.add(self.request.id, "ran")
        if not self.request.delivery_info["redelivered"]:
            raise Reject("busy", requeue=True)
        return "again"

    @task(acks_late=True)
    def rejects():
        raise Reject("never", requeue=False)

    @task(bind=True)
    def fails_once(self):
        if notes.add(self.request.id, "ran") == 1:
            raise KeyError("missing")
        return "mended"

    @task(bind=True)
    def reports_then_queries(self):
        self.update_state(state="PROGRESS", meta={"current": 1})
        self.update_state(state="PROGRESS", meta={"current": 2})
        while "go" not in notes.of(self.request.id):
            time.sleep(0.02)
        return select("SELECT 1")

    @task(bind=True)
    def reports(self):
        self.update_state(state="PROGRESS", meta={"current": 1})
        while "go" not in notes.of(self.request.id):
            time.sleep(0.02)
        return app.tasks["echo"].delay(7).id

    @task(sekali={"atomic": True, "resource": "ledger", "order": "fifo"})
    def post_entry(number):
        from django.contrib.auth.models import Group

        select("SELECT 1")
        notes.add("ledger", "started")
        while "go" not in notes.of("ledger"):
            time.sleep(0.02)
        with suppress(Error):
            Group.objects.create(name=f"entry {number}")
        notes.add("ledger", "returned")

    return app
