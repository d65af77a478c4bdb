"""Enqueues the jobs of the app ``pulling``, and reads how they were run."""

import pytest

from operations import operation
from operations.broker import get_broker
from operations.models import Operation
from tests.lab.waiting import wait_until

PROJECT = {"DJANGO_SETTINGS_MODULE": "tests.operations.worker.pulling.settings"}


@pytest.fixture
def job(stack, monkeypatch):
    """Lets this process enqueue the kind of the project."""
    monkeypatch.setattr(get_broker(), "prefix", "sekali.")

    @operation("pulling.job")
    def job(action: str = ""): ...

    return job


def ended():
    wait_until(lambda: not jobs().filter(finished_at=None).exists())
    return list(jobs())


def jobs():
    return Operation.objects.filter(kind="pulling.job").order_by("seq")


def count_tasks():
    return len({row.result["task"] for row in ended() if row.result})
