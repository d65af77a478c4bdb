"""Celery's own commands, as operators run them."""

import socket
from urllib.parse import urlsplit

import pytest

from tests.lab.processes import Stack
from tests.operations.worker.celery_command import celery, run_celery

pytestmark = pytest.mark.slow


@pytest.mark.req("H6")
def test_the_commands_for_operators_reach_a_worker(stack: Stack) -> None:
    """These commands connect before any task is imported. They show no password."""
    stack.env["WORKER_REMOTE_CONTROL"] = "1"
    stack.start(apis=0, dispatchers=0, sandbox=False)
    # With a destination the command ends when this worker has answered.
    worker = ("--timeout", "20", "--destination", f"worker-1@{socket.gethostname()}")
    assert "1 node online" in celery(stack, "inspect", "ping", *worker)
    shown = [
        celery(stack, "report"),
        celery(stack, "inspect", "report", *worker),
        celery(stack, "inspect", "conf", *worker),
    ]
    urls = (stack.broker_url, stack.cache_url, stack.locks_url, stack.database_url)
    passwords = [password for url in urls if (password := urlsplit(url).password)]
    assert len(passwords) == len(urls)
    for text in shown:
        assert "worker_prefetch_multiplier" in text or "software ->" in text
        assert not [password for password in passwords if password in text]


def test_a_pool_of_greenlets_is_refused_for_operations(stack: Stack) -> None:
    """Their time limits could not be enforced."""
    done = run_celery(stack, "worker", "--pool=gevent", "--queues=sekali.op.scripted.local")
    assert done.returncode != 0
    assert "--pool=prefork" in done.stdout + done.stderr
