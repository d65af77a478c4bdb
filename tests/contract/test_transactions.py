import pytest
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction

from operations import operation
from tests.contract import feature


@feature("A call rolls back with its caller's transaction")
def test_a_call_rolls_back_with_its_caller(jobs):
    runs = []

    @jobs.declare()
    def welcome(name: str):
        runs.append(name)

    for name in ("kept", "dropped"):
        with transaction.atomic():
            jobs.call(welcome, name)
            transaction.set_rollback(name == "dropped")
    jobs.work()
    assert runs == ["kept"]


@feature("`transactional`")
def test_only_a_task_can_outlive_its_callers_rollback(jobs):
    runs = []

    def audit(event: str):
        runs.append(event)

    if not jobs.is_task:
        with pytest.raises((TypeError, ImproperlyConfigured), match="transactional"):
            operation("contract.audit", transactional=False)(audit)
        return
    task = jobs.declare(transactional=False)(audit)
    with transaction.atomic():
        jobs.call(task, "refused")
        transaction.set_rollback(True)
    jobs.work()
    assert runs == ["refused"]
