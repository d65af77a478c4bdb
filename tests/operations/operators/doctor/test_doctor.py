"""``manage.py doctor`` and ``sekali calls show``, on a running platform."""

import json
import re
from datetime import timedelta
from typing import Any

import pytest
from django.db.models.functions import Now

from deploy.local import platform_commands
from locks.models import InvalidationRecord
from operations.models import DeadLetter, Operation
from operations.operators.dead_letters import review
from operations.operators.diagnostics.doctor.examination import CHECKS
from operations.store.controls import kind_controls
from operations.store.controls.audit import Author
from tests.lab.accepting import accept, backlog, operator
from tests.lab.processes import Stack
from tests.lab.services import DATABASE, ROLE
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

KIND = "scripted.local"


def doctor(stack: Stack, **env: str) -> tuple[int, dict[str, list[dict[str, str]]]]:
    """Its exit status, and what it found."""
    command = platform_commands.manage({**stack.env, **env}, "doctor", "--json")
    done = stack.lab.launcher.run(command, timeout=180)
    report: dict[str, list[dict[str, str]]] = json.loads(done.stdout.splitlines()[-1])
    assert report.keys() == CHECKS.keys()
    return done.returncode, {name: found for name, found in report.items() if found}


def test_a_healthy_platform_has_no_problem(stack: Stack) -> None:
    """And the exit status says so."""
    with stack.lab.postgres.connect(f"{DATABASE}_one") as session:
        session.execute(f"REVOKE TRUNCATE ON operations_auditentry FROM {ROLE}")
        session.execute("REVOKE CREATE ON SCHEMA public FROM pg_database_owner")
    stack.start(apis=0, sandbox=False)
    wait_until(lambda: doctor(stack) == (0, {}))
    assert re.search(rf"^worker-1@\S+ consumes .*\b{KIND}\b", stack.manage("doctor"), re.MULTILINE)


def test_each_problem_is_found_with_what_to_do(stack: Stack) -> None:
    """Nothing runs, and much has been left behind."""
    backlog(3)
    earlier = Now() - timedelta(hours=1)
    Operation.objects.update(due_at=earlier, not_before=earlier)
    kind_controls.change("scripted.split", Author("test"), "for this test", paused=True)
    InvalidationRecord.objects.create(key="k", recorded_at=earlier, due_at=Now())
    status, found = doctor(
        stack,
        SEKALI_LEASE_TTL="29",  # below the claim's, and above four time-outs of the lease server
        CACHE_URL=f"redis://127.0.0.1:{stack.lab.port()}/0",
    )
    assert status == 1
    assert found.keys() == {
        "settings",
        "cache",
        "workers",
        "dispatcher",
        "operations",
        "invalidations",
    }
    assert all(finding["action"] for findings in found.values() for finding in findings)
    said = json.dumps(found["operations"])
    assert "Backlog: 3" in said
    assert "scripted.split is paused" in said
    assert "waited for 6" in said


@pytest.mark.production_timeouts
def test_it_does_not_wait_long_for_servers_that_do_not_answer(stack: Stack) -> None:
    """Most checks ask PostgreSQL, and each would wait for it."""
    frozen = (stack.lab.postgres, stack.lab.broker, stack.lab.locks, stack.lab.cache)
    for server in frozen:
        server.stop()
    try:
        status, found = doctor(stack)
    finally:
        for server in frozen:
            server.cont()
    assert status == 1
    assert found.keys() >= CHECKS.keys() - {"settings", "servers"}  # these may need no server
    assert "PostgreSQL did not respond" in found["operations"][0]["problem"]


@pytest.mark.usefixtures("broker", "locks")
def test_an_operation_tells_its_whole_life(stack: Stack) -> None:
    """By its id and by its key, without personal values."""
    stack.start(apis=0, sandbox=False)
    id = accept("scripted.personal", key="order-1", label="Alice", script=["dependency"])
    wait_until(lambda: DeadLetter.objects.filter(operation=id).exists())
    review.replay(DeadLetter.objects.get(), by=operator())
    wait_until(lambda: DeadLetter.objects.filter(operation=id).count() == 2)
    (life,) = json.loads(stack.manage("sekali", "calls", "show", "order-1", "--json"))
    happened: list[dict[str, Any]] = life["history"]
    assert [event["what"] for event in happened] == [
        "accepted",
        "ready for a worker",
        "attempt began",
        "attempt ended: dead",
        "dead letter",
        "replayed",
        "ready for a worker",
        "attempt began",
        "attempt ended: dead",
        "dead letter",
        "now dead",
    ]
    text = stack.manage("sekali", "calls", "show", str(id))
    assert "by operator" in text
    assert "order-1" in text
    assert "Alice" not in text
    assert "sk_live" not in text
    with pytest.raises(AssertionError, match="There is no call"):
        stack.manage("sekali", "calls", "show", "order-2")
