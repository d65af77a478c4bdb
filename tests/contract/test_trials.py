"""Which waiting call the dispatcher sends as the trial of a half-open circuit breaker."""

from types import SimpleNamespace

import pytest
from django.db import connection, transaction
from django.db.models.functions import Now

from operations import Dependency, DependencyError
from operations.dependencies import BreakerPolicy, dependency
from operations.engine.broker import get_broker
from operations.models import KindControl, Operation
from operations.running.dispatch import trials
from operations.running.dispatch.dispatcher import Dispatcher
from operations.store.waiting import outbox
from tests.contract import feature
from tests.contract.job_declarations import open_breaker, retrying

pytestmark = pytest.mark.slow


class Outage:
    def __init__(self, jobs, locks):
        policy = BreakerPolicy(minimum=1, cooldown=600, longest_cooldown=600)
        self.service = Dependency("crm", connect_timeout=1, total_timeout=60, breaker=policy)
        self.jobs, self.locks, self.requests = jobs, locks, []
        self.dispatcher = Dispatcher(get_broker())
        open_breaker(self.service)

    def backlog(self, name, records, scopes=None, **options):
        def function(record: str, group: str):
            with self.service.call():
                self.requests.append(record)
                raise DependencyError("crm")

        function.__name__ = name
        retries = retrying(DependencyError, times=20)
        job = self.jobs.declare(dependencies=["crm"], **retries, **options)(function)
        for number, record in enumerate(records.split()):
            using = scopes and {"scope": scopes[number]}
            row = self.jobs.call(job, record, record[0], using=using)
        return row

    def end_cooldown(self):
        with self.locks.client() as client:
            client.hset("sekali:dependency:crm", "open_until", 1)

    def trials(self, count):
        for _ in range(count):
            waiting = Operation.objects.filter(kind__contains="contract.", asleep=False)
            waiting.update(sent_at=None, not_before=Now(), due_at=Now())
            sent = waiting.filter(sent_at__isnull=False)
            self.dispatcher.round()
            assert not sent.exists()
            self.end_cooldown()
            self.dispatcher.round()
            self.jobs.attempt(sent.get())
        return " ".join(self.requests)


@pytest.fixture
def outage(jobs, locks, monkeypatch):
    monkeypatch.setattr(dependency, "_registered", {})
    monkeypatch.setattr(dependency, "STATE_TTL", 0)
    return Outage(jobs, locks)


@pytest.mark.quick
@feature("Circuit breakers and `dependencies`")
def test_trials_take_turns_among_tasks_and_calls(outage):
    outage.backlog("push", "a1 a2 a3")
    outage.backlog("search", "b1 b2")
    assert outage.trials(9) == "a3 b2 a1 b1 a2 b2 a3 b1 a1"


@feature("Circuit breakers and `dependencies`")
def test_a_quick_task_does_not_take_the_trial_of_a_slow_one(outage, monkeypatch):
    slow, quick = outage.backlog("render", "a1 a2").kind, outage.backlog("search", "b1 b2").kind
    calls = Operation.objects.filter(kind__in=[slow, quick])
    calls.update(sent_at=None, due_at=Now())
    outage.end_cooldown()

    def sent_by(second):
        monkeypatch.setattr(trials, "time", SimpleNamespace(monotonic=lambda: second))
        outage.dispatcher.round()
        return sorted(calls.exclude(sent_at=None).values_list("kind", flat=True))

    assert sent_by(0) == sent_by(0.5) == [slow]
    assert sent_by(2) == sent_by(9) == [slow, slow]
    assert sent_by(11) == [slow, slow, quick]  # the slow task may have no worker


@feature("Circuit breakers and `dependencies`")
def test_the_ends_of_a_backlog_are_those_of_all_tenants(outage):
    outage.backlog("push", "a1 a2 a3 a4", scopes="mazn")
    assert outage.trials(3) == "a4 a1 a3"


@feature("Circuit breakers and `dependencies`")
def test_a_trial_keeps_the_order_of_a_resource(outage):
    outage.backlog("push", "a1 a2 b1 b2", resource="group:{group}", order="fifo")
    assert outage.trials(3) == "b1 a1 b1"


@feature("Circuit breakers and `dependencies`")
def test_a_trial_obeys_pauses_and_rates(outage):
    paused = outage.backlog("paused", "a1")
    KindControl.objects.update_or_create(kind=paused.kind, defaults={"paused": True})
    outage.backlog("rated", "b1 b2", rate="1/h")
    outage.backlog("search", "c1")
    assert outage.trials(5) == "b2 c1 c1 c1 c1"


@pytest.mark.new_database
@pytest.mark.parametrize("jobs", ["task"], indirect=True)
@feature("Circuit breakers and `dependencies`")
def test_a_trial_reads_only_the_ends_of_a_long_backlog(outage):
    kind = outage.backlog("push", "a1").kind
    fields = (field.column for field in Operation._meta.concrete_fields)
    columns = ", ".join(name for name in fields if name not in ("id", "seq", "sent_at"))
    rows_read = """SELECT seq_tup_read + idx_tup_fetch FROM pg_stat_xact_user_tables
        WHERE relname = 'operations_operation'"""
    Operation.objects.update(due_at=Now())
    with connection.cursor() as cursor:
        cursor.execute(
            f"INSERT INTO operations_operation (id, {columns}) SELECT gen_random_uuid(), {columns} "
            "FROM operations_operation, generate_series(1, 20000)"
        )
        for _ in ("without statistics", "with statistics"):
            newest = Operation.objects.filter(sent_at=None).latest("seq")
            with transaction.atomic():
                (before,) = cursor.execute(rows_read).fetchone()
                assert [each.id for each in outbox.enqueue_trial(kind, True)] == [newest.id]
                assert cursor.execute(rows_read).fetchone()[0] - before < 2000
            cursor.execute("ANALYZE operations_operation")
