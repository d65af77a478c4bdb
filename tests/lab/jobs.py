"""Declares a function as an operation or as a Celery task, and runs it in the test's process."""

from datetime import timedelta

import pytest
from celery.app.trace import build_tracer
from django.db.models import F
from django.db.models.functions import Now

from operations import operation
from operations.celery import make_durable
from operations.celery.calls import own_connection
from operations.celery.calls.publishing import Ticket
from operations.celery.child import run as child_run
from operations.celery.tasks import declaration
from operations.engine.attempts import executor
from operations.models import Operation
from operations.store import simulation
from operations.store.waiting import expiry
from tests.lab.waiting import PATIENCE

HOUR = timedelta(hours=1)


class Jobs:
    """What both kinds share. ``operations.testing.drain()`` also runs either of them."""

    def declare(self, *, for_operation=None, for_task=None, **options):
        """Return a decorator that declares a job.

        :param options: those that ``@operation`` and ``sekali=`` have in common
        :param for_operation: further options of ``@operation``
        :param for_task: further options of ``@app.task``, which may include ``sekali``
        """
        return self._decorator(options, (for_task if self.is_task else for_operation) or {})

    def work(self):
        """Make one attempt at each call that is due.

        Unlike in ``drain()``, leases, limits, circuit breakers and the heartbeat are real.
        """
        expiry.expire()
        kinds = list(Operation.objects.values_list("kind", flat=True).distinct())
        for due in simulation.send_due(kinds, []):
            self._deliver(due["id"], due["kind"])

    def attempt(self, row):
        """Like :meth:`work`, for one call. Return its row as it is afterwards."""
        simulation.send_due([row.kind], [])
        self._deliver(row.id, row.kind)
        return fresh(row)

    def skip_wait(self):
        """Move the clock to the end of the next backoff, deferral or countdown."""
        # On a busy machine, a short wait may have ended by itself.
        has_waited = Operation.objects.filter(state="pending", not_before__gt=F("created_at"))
        assert simulation.skip_ahead() or has_waited.exists(), "No call is waiting."


class Operations(Jobs):
    is_task = False

    def _decorator(self, common, own):
        options = common | own
        return lambda function: operation(f"contract.{function.__name__}", **options)(function)

    def call(self, job, *args, using=None, **kwargs):
        """Store a call and return its row. ``using`` may have ``key``, ``scope`` and ``owner``."""
        return Operation.objects.get(pk=job.using(**using or {}).enqueue(*args, **kwargs).id)

    def kind_of(self, job):
        return job.kind

    def _deliver(self, id, kind):
        executor.execute(id, kind, process="contract")


class Tasks(Jobs):
    is_task = True

    def __init__(self, app):
        self.app = app

    def _decorator(self, common, own):
        celery_options = own | {"sekali": common | own.get("sekali", {})}

        def declare(function):
            # ``shared_task`` makes the same class, but adds it to every later test's application.
            name = f"contract.{function.__name__}"
            task = self.app.task(name=name, shared=False, lazy=False, **celery_options)(function)
            declaration.declare(task)
            return task

        return declare

    def call(self, job, *args, using=None, **kwargs):
        return Operation.objects.get(pk=job.apply_async(args, kwargs, **using or {}).id)

    def kind_of(self, job):
        return declaration.kind_of(job)

    def _deliver(self, id, kind):
        """Do what a child of ``celery worker`` does. The arguments come from the row."""
        task = declaration.tasks[kind]
        task_id = Operation.objects.get(pk=id).payload["celery"]["id"]
        ticket = Ticket(id, sent=0.0, epoch=0, route="celery", claimed_by=f"contract#{id}")
        request = {"id": task_id, "sekali": ticket.header(), "delivery_info": {}}
        tracer = child_run._Tracer(task, build_tracer(task.name, task, app=self.app))
        tracer(task_id, (), {}, request)


def act_as_child(monkeypatch):
    """Prepare the test's process for making attempts with :class:`Tasks`."""
    # A worker's child changes the logging of its process for good.
    monkeypatch.setattr(child_run, "_prepare_process", lambda _: None)
    # After a slow response, a child hands its call to the main process. A test has none.
    monkeypatch.setattr(own_connection, "BRIEF", PATIENCE)


def fresh(row):
    """Read a call's row again."""
    return Operation.objects.get(pk=row.pk)


def is_waiting(row):
    return (row.state, row.attempts, row.history.count()) == ("pending", 0, 0)


def change(row, **values):
    Operation.objects.filter(pk=row.pk).update(**values)
    return fresh(row)


def hold(row):
    return change(row, state="running", epoch=1, claimed_by="w", due_at=Now() + HOUR)


@pytest.fixture(params=["operation", "task"])
def jobs(request, database, broker, locks, cache_server, monkeypatch):
    """Declares and runs jobs of one kind, with real commits and real servers."""
    if request.param == "task":
        act_as_child(monkeypatch)
        app = request.getfixturevalue("durable_app")
        make_durable(app, rerun_lost=True)  # as operations do
        return Tasks(app)
    return Operations()
