"""Celery's own commands, as operators run them."""

import socket

import pytest

from operations.engine.broker import own_application
from tests.lab.processes import Stack
from tests.operations.engine.pulling.celery_command import celery, run_celery

pytestmark = pytest.mark.slow


@pytest.mark.req("H6")
def test_the_commands_for_operators_reach_a_worker(stack: Stack) -> None:
    """These commands connect before any task is imported."""
    stack.env["WORKER_REMOTE_CONTROL"] = "1"
    stack.start(apis=0, dispatchers=0, sandbox=False)
    # With a destination the command ends when this worker has answered.
    worker = ("--timeout", "20", "--destination", f"worker-1@{socket.gethostname()}")
    assert "1 node online" in celery(stack, "inspect", "ping", *worker)
    assert "operation:scripted.local" in celery(stack, "inspect", "registered", *worker)


def test_sekalis_own_application_shows_no_password(settings):
    """``celery inspect conf`` and Flower show this table."""
    settings.SEKALI_BROKER_URL = (
        "sentinel://:hunter2@a/0?master_name=shop&sentinel_password=hunter3"
    )
    configuration = own_application.get().conf
    assert "hunter" in str(configuration.table(censored=False))
    assert "hunter" not in str(configuration.table())


def test_a_pool_of_greenlets_is_refused_for_operations(stack: Stack) -> None:
    """Their time limits could not be enforced."""
    done = run_celery(stack, "worker", "--pool=gevent", "--queues=sekali.op.scripted.local")
    assert done.returncode != 0
    assert "--pool=prefork" in done.stdout + done.stderr
