"""API processes and beats restart under load, as during a deploy."""

import threading
import time
from dataclasses import replace
from pathlib import Path

import httpx
import pytest
from django.db import connection

from deploy.local import platform_commands
from operations.models import DeadLetter, Operation
from tests.lab.buyers import Buyers, new_token
from tests.lab.process import Process
from tests.lab.processes import Stack
from tests.lab.scripted.models import Effect
from tests.lab.waiting import wait_until
from tests.lab.without_tls import WITHOUT_TLS

pytestmark = pytest.mark.slow


def restart(process: Process, *, killed: bool = False) -> None:
    """Restart a process: by SIGTERM, or by SIGKILL as after its grace."""
    if killed:
        process.kill()
    else:
        process.terminate()
    process.start()


def database_has_unread_data() -> bool:
    """Whether somebody waits for PostgreSQL while it is frozen, as Linux tells."""
    port = f":{int(connection.settings_dict['PORT']):04X}"
    connections = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return any(
        fields[1].endswith(port) and not fields[4].endswith(":00000000") for fields in connections
    )


@pytest.mark.release
def test_apis_and_beats_restart_under_load(stack: Stack) -> None:
    """No request is lost, done twice or answered by 5xx, while two beats run."""
    stack.env |= {
        "SEKALI_PRUNE_INTERVAL": "0.5",
        "CACHE_AUDIT_INTERVAL": "0.5",
        "SEKALI_RATE_LIMIT": "100000",
    }
    stack.env["SEKALI_SHUTDOWN_GRACE"] = "30"
    stack.start(apis=2, workers=1, beat=True, sandbox=False)
    second = replace(platform_commands.beat(stack.env, stack.directory / "beat-2"), name="beat-2")
    assert stack.beat is not None
    beats = [stack.beat, stack.process(second).start()]
    buyers = Buyers(stack)
    try:
        with buyers.sending(3):
            for round, killed in enumerate([False, True]):
                for process in (stack.apis[round], beats[round]):
                    restart(process, killed=killed)
                buyers.go_on()
    finally:
        beats[1].discard()
    assert set(buyers.statuses) <= {200, 202}, buyers.statuses
    done = Operation.objects.filter(id__in=buyers.ids, state="done")
    wait_until(lambda: done.count() == len(buyers.ids), timeout=60, message="some are lost")
    assert Effect.objects.count() == Operation.objects.filter(kind="scripted.local").count()
    assert not DeadLetter.objects.exists()


def test_an_api_answers_received_requests_before_it_ends(stack: Stack) -> None:
    """A request that was received completely is answered before the process ends."""
    stack.env["SEKALI_SHUTDOWN_GRACE"] = "30"
    stack.start(apis=1, workers=0, dispatchers=0, sandbox=False)
    token = new_token()
    answers: list[int] = []

    def ask() -> None:
        answer = httpx.post(
            f"{stack.api_url}/api/v1/scripted",
            json={},
            headers={"Authorization": f"Bearer {token}", "Idempotency-Key": "k"},
            timeout=60,
            trust_env=False,
            verify=WITHOUT_TLS,
        )
        answers.append(answer.status_code)

    stack.lab.postgres.stop()
    thread = threading.Thread(target=ask)
    thread.start()
    wait_until(database_has_unread_data)
    leaving = threading.Thread(target=stack.apis[0].terminate)
    leaving.start()
    time.sleep(0.5)
    stack.lab.postgres.cont()
    thread.join()
    leaving.join()
    assert answers == [202]
