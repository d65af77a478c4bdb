"""Options, steps and a dependency with which tests declare a job of either kind."""

import pytest

from operations import Dependency, DependencyError
from operations.dependencies import BreakerPolicy, dependency
from tests.lab.scripted.models import Counter

STEPS = {"atomic": False, "for_task": {"sekali": {"steps": True}}}


def both(**options):
    return {"for_operation": options, "for_task": options}


def retrying(*errors, times=1):
    options = {"autoretry_for": errors, "max_retries": times}
    return {"for_operation": options, "for_task": options}


@pytest.fixture
def courier(jobs, monkeypatch, request):
    """A dependency. An indirect parameter gives it further options."""
    monkeypatch.setattr(dependency, "_registered", {})
    monkeypatch.setattr(dependency, "STATE_TTL", 0)
    policy = BreakerPolicy(minimum=1, window=600, cooldown=600, longest_cooldown=600)
    options = getattr(request, "param", {})
    return Dependency("courier", connect_timeout=1, total_timeout=60, breaker=policy, **options)


def open_breaker(service):
    with pytest.raises(DependencyError), service.call():
        raise DependencyError(service.name, "503")


def with_steps(jobs, **options):
    retrying = {"autoretry_for": (ConnectionError,), "max_retries": 1, "retry_backoff": 500}
    retrying["retry_jitter"] = False
    return jobs.declare(
        for_operation=retrying | {"atomic": False},
        for_task=retrying | {"sekali": {"steps": True}},
        **options,
    )


def create(name):
    return Counter.objects.create(name=name).name
