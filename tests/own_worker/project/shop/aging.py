"""Tasks with which a test wears a worker out, and then checks that worker."""

import os
import signal

from celery import shared_task, signals
from django.contrib.auth.models import Group
from django.db import transaction

from locks import leased
from sekali import fork_gate
from shop.notes import is_first_time, note, wait_at
from shop.tasks import work

# A fork waits for as long as the test holds up one of Sekali's threads.
fork_gate.PATIENCE = 3600


@signals.worker_process_init.connect
def note_child(**_):
    note("child", os.getpid())


@signals.task_revoked.connect
def alert_slowly(**_):
    """Runs in the dispatcher's thread, for a call that is cancelled while it waits."""
    note("alerting")
    wait_at("alerted")


def die():
    os.kill(os.getpid(), signal.SIGKILL)


@shared_task(sekali={"rerun_lost": False})
def crash():
    die()


@shared_task
def fail(text):
    raise ValueError(text)


@shared_task(soft_time_limit=1)
def hang():
    wait_at("never")


@shared_task
def errback(_request, error, _traceback):
    note("errback", repr(error))


@shared_task(sekali={"atomic": True})
def book(name):
    """Writes a row and makes a call, but dies before the first commit."""
    Group.objects.create(name=name)
    work.delay(f"after-{name}")
    if is_first_time(name):
        die()


@shared_task
@leased("account", ttl=120)
def debit(name):
    note("lease", "taken", name)
    wait_at("debited")
    note("lease", "freed", name)


def roll_back_a_call():
    with transaction.atomic():
        work.delay("rolled-back")
        transaction.set_rollback(True)
