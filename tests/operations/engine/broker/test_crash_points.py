"""Kills each process at each crash point, on each broker. Each effect must happen once."""

import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from itertools import zip_longest

import httpx
import psutil
import pytest
from django.contrib.auth import get_user_model
from django.db import connection

from operations.calling.broker.errors import BrokerUnavailable
from operations.http.tokens import issue
from tests.lab.accepting import accept
from tests.lab.bad_messages import KIND
from tests.lab.brokers import Platform
from tests.lab.crash import Crash
from tests.lab.outcome import expect_done_once
from tests.lab.process import Process
from tests.lab.suites import in_ci_on
from tests.lab.waiting import PATIENCE, wait_until
from tests.lab.without_tls import WITHOUT_TLS

pytestmark = [
    pytest.mark.slow,
    pytest.mark.short_timeouts(SEKALI_MAX_LOSSES=100),
    pytest.mark.new_database,
]

CHILD = ("claim.made", "lease.acquired", "handler.returned", "settle.committed", "attempt.over")
DISPATCHER = ("dispatch.taken", "dispatch.published")
API = ("accept.stored", "accept.published")
#: The broker knows no more of an attempt than that its message was delivered. So in CI
#: RabbitMQ gets only the first and the last point. ``attempts/test_crash_points.py`` has all.
ENDS = (CHILD[0], CHILD[-1])


def revive(process: Process) -> None:
    """Wait for the end of a process, and start it again, as a supervisor does."""
    wait_until(lambda: not process.is_running, message=f"{process.name} was to die", timeout=20)
    process.discard()
    process.start()


def drained(platform: Platform) -> None:
    wait_until(lambda: platform.count_ready(KIND) == 0)


@pytest.mark.in_ci("rabbitmq")
@pytest.mark.parametrize(
    ("platform", "points"),
    [
        pytest.param("redis", CHILD, id="redis"),
        pytest.param("rabbitmq", ENDS, id="rabbitmq"),
        pytest.param("rabbitmq", CHILD, id="rabbitmq-everywhere"),
    ],
    indirect=["platform"],
)
def test_workers_are_killed(platform: Platform, points: tuple[str, ...]) -> None:
    """First a child alone, then the main process too."""
    crash = Crash(platform.stack)
    platform.stack.start(apis=0, sandbox=False, workers=0)
    worker = platform.stack.add_worker(concurrency=4)
    ids = []
    for point in points:
        crash.arm(point)
        ids.append(accept(KIND, on=f"c-{point}", label="x"))
        crash.wait(point)
        expect_done_once(ids)
    for point in ("message.taken", *points):
        crash.arm(point, "kill" if point == "message.taken" else "kill-parent")
        ids.append(accept(KIND, on=f"m-{point}", label="x"))
        crash.wait(point)
        revive(worker)
        expect_done_once(ids)
    drained(platform)


@in_ci_on("redis")
def test_dispatchers_are_killed(platform: Platform) -> None:
    """While they send messages and rescue."""
    crash = Crash(platform.stack)
    platform.stack.start(apis=0, sandbox=False)
    dispatcher = platform.stack.dispatchers[0]
    ids = []
    for point in DISPATCHER:
        crash.arm(point)
        ids += crash.lead_to(point, lambda: accept(KIND, publish=False, label="x"))
        crash.wait(point)
        revive(dispatcher)
        expect_done_once(ids)
    crash.arm("rescue.committed")
    crash.arm("lease.acquired", "kill-parent")
    ids.append(accept(KIND, on="r", label="x"))
    crash.wait("lease.acquired")
    crash.wait("rescue.committed")
    revive(dispatcher)
    revive(platform.stack.workers[0])
    expect_done_once(ids)
    drained(platform)


@in_ci_on("redis")
def test_the_api_is_killed(platform: Platform) -> None:
    """Before it publishes the message, and before it answers. The client repeats its request."""
    crash = Crash(platform.stack)
    platform.stack.start(sandbox=False)
    user = get_user_model().objects.create(username="matrix")
    token = issue(user, "matrix", timedelta(hours=1))
    ids = []
    for point in API:
        crash.arm(point)
        send = _client(platform, token, key=point)
        with pytest.raises(httpx.HTTPError):
            send()
        crash.wait(point)
        answer = send()
        assert answer.status_code in (200, 202)
        assert answer.headers["Idempotent-Replayed"] == "true"
        ids.append(uuid.UUID(answer.json()["id"]))
        expect_done_once(ids)


def _client(platform: Platform, token: str, key: str) -> Callable[[], httpx.Response]:
    def send() -> httpx.Response:
        return httpx.post(
            f"{platform.stack.api_url}/api/v1/scripted",
            json={"label": "x"},
            headers={"Authorization": f"Bearer {token}", "Idempotency-Key": key},
            timeout=PATIENCE,
            verify=WITHOUT_TLS,
        )

    return send


@pytest.mark.in_ci("redis-database")
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("platform", "victim", "times"),
    [
        pytest.param("redis", "broker", None, id="redis-broker"),
        pytest.param("redis", "database", None, id="redis-database"),
        pytest.param("rabbitmq", "broker", 1, id="rabbitmq-broker"),  # it starts slowly
        pytest.param("rabbitmq", "broker", None, id="rabbitmq-broker-everywhere"),
        pytest.param("rabbitmq", "database", None, id="rabbitmq-database"),
    ],
    indirect=["platform"],
)
def test_servers_are_killed(platform: Platform, victim: str, times: int | None) -> None:
    """While processes are stopped at crash points: a worker, and at first the dispatcher too."""
    server = platform.server if victim == "broker" else platform.stack.lab.postgres
    crash = Crash(platform.stack)
    platform.stack.start(apis=0, sandbox=False)
    ids = []
    rounds = list(zip_longest(DISPATCHER, ("message.taken", *CHILD)))
    for points in rounds[:times]:
        stopped = []
        for point in filter(None, points):
            crash.arm(point, "stop")
            if point in DISPATCHER:
                ids += crash.lead_to(point, lambda: accept(KIND, publish=False, label="x"))
            else:
                ids.append(accept(KIND, on=point, label="x"))
            stopped.append(_stopped_at(crash, point))
        server.kill()
        server.start()
        connection.close()
        for process in stopped:
            with suppress(psutil.NoSuchProcess):  # its time limit has ended it
                process.resume()
        expect_done_once(ids)
    assert platform.stack.workers[0].is_running
    wait_until(lambda: _ready(platform) == 0, timeout=30)


def _stopped_at(crash: Crash, point: str) -> psutil.Process:
    """A process tells that it has reached a point before it stops itself."""
    process = psutil.Process(crash.wait(point))
    wait_until(lambda: process.status() == psutil.STATUS_STOPPED)
    return process


def _ready(platform: Platform) -> int:
    try:
        return platform.count_ready(KIND)
    except BrokerUnavailable:
        time.sleep(0.1)
        return -1
