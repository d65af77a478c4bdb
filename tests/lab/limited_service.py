"""A dependency with ``rate`` or ``per``, whose responses a test chooses for each account."""

from datetime import timedelta

import httpx
import pytest
from django.db.models import DateTimeField, F

from operations import Dependency
from operations.definitions import dependency_limits, registry
from operations.dependencies import BreakerPolicy, dependency
from operations.models import HeldValue, Operation, RateStart, RateTurn, ThrottledKey
from operations.store.claiming import next_up, rates


class LimitedService:
    NAME = "crm"

    def __init__(self):
        #: The status for each account, or a function to call instead of responding.
        self.responses = {}
        self.retry_after, self.requests, self._jobs = "", [], {}

    def declare(self, minimum=2, connect_timeout=300, **limits):
        """Declare the dependency as a new process would, which forgets its tasks."""
        for known in (dependency._registered, dependency_limits.declared):
            known.pop(self.NAME, None)
        while self._jobs:
            del registry._kinds[self._jobs.popitem()[0]]
        self.dependency = Dependency(
            self.NAME,
            connect_timeout=connect_timeout,
            total_timeout=connect_timeout,
            failures=[httpx.HTTPError],
            breaker=BreakerPolicy(minimum=minimum, cooldown=60, longest_cooldown=600),
            **limits,
        )

    def request(self, account):
        with self.dependency.call():
            self.requests.append(account)
            status = self.responses.get(account, 200)
            httpx.Response(
                status() if callable(status) else status,
                headers={"Retry-After": self.retry_after},
                request=httpx.Request("POST", "http://crm.test/"),
            ).raise_for_status()

    def job(self, jobs, name="push", **options):
        """Declare a task or an operation that makes one request, and by default has no retries."""

        def function(account: str) -> None:
            self.request(account)

        function.__name__ = name
        if jobs.is_task:
            jobs.app.tasks.pop(f"contract.{name}", None)
        usual = {"dependencies": [self.NAME], "for_operation": {"max_retries": 0}}
        job = jobs.declare(**usual | options)(function)
        self._jobs[jobs.kind_of(job).name], self._latest = jobs, jobs
        return job

    def send(self, job, *accounts):
        """Make a call for each account, and deliver its message."""
        for account in accounts:
            call = self._latest.call(job, account)
            self._latest._deliver(call.id, call.kind)

    def held(self, jobs, waiting, account="ann", **options):
        """Open the breaker of an account, and let so many calls wait for it."""
        self.declare(minimum=1, per="{account}")
        self.responses[account] = 503
        job = self.job(jobs, **options)
        self.send(job, *[account] * (1 + waiting))
        assert self.work() == [account]
        return job

    def work(self):
        """Run all that can start. Return the requests since the last use of this method."""
        kinds = [registry.get(name) for name in self._jobs]
        while True:
            rates.unthrottle(kinds)
            due = [(row["id"], kind.name) for kind in kinds for row in next_up.choose(kind, 9).rows]
            sent = Operation.objects.filter(state="pending", sent_at__isnull=False).order_by("seq")
            if not (due := [*sent.values_list("id", "kind"), *due]):
                requests, self.requests = self.requests, []
                return requests
            for id, name in due:
                self._jobs[name]._deliver(id, name)


@pytest.fixture
def service(own_kinds, monkeypatch):
    monkeypatch.setattr(dependency, "_registered", {})
    monkeypatch.setattr(dependency_limits, "declared", {})
    return LimitedService()


def pass_time(**duration):
    for model in (HeldValue, RateStart, RateTurn, ThrottledKey):
        times = (field.name for field in model._meta.fields if isinstance(field, DateTimeField))
        model.objects.update(**{name: F(name) - timedelta(**duration) for name in times})
