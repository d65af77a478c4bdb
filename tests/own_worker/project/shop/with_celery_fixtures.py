"""The project's own tests, which use Celery's pytest fixtures with the project's application."""

import pytest
from celery.contrib.testing import tasks as _ping  # noqa: F401
from django.contrib.auth.models import Group
from mysite import app

from shop import tasks


@app.task
def create_group(name):
    return Group.objects.create(name=name).name


@pytest.fixture
def celery_app():
    return app


@pytest.fixture
def celery_worker_parameters():
    return {"ping_task_timeout": 100, "shutdown_timeout": 100}


def test_without_database_access(celery_worker):
    assert (tasks.add.s(1) | tasks.add.s(2)).delay().get() == 3


def test_with_commits(transactional_db, celery_worker):
    assert create_group.delay("red").get() == "red"
    assert Group.objects.filter(name="red").exists()


def test_in_a_transaction_that_is_rolled_back(db, celery_worker):
    assert tasks.flaky.delay(1).get() == 1
