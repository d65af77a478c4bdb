"""Enqueues the jobs of the app ``pulling``, and reads how they were run."""

import pytest

from operations import operation
from operations.models import Operation
from tests.lab.waiting import wait_until

PROJECT = {"DJANGO_SETTINGS_MODULE": "tests.operations.engine.pulling.pulling.settings"}


@pytest.fixture
def job(stack):
    """Lets this process enqueue the kind of the project."""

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
