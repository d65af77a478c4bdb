"""Messages with headers and options that Celery knows and the platform does not use."""

import json
import uuid
from typing import Any

import pytest

from operations.models import Attempt, Operation
from tests.lab.accepting import accept
from tests.lab.bad_messages import KIND, Bad, message_of
from tests.lab.brokers import Platform
from tests.lab.process import members
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow

HEADERS: list[dict[str, Any]] = [
    {"eta": "9999-12-31T23:59:59"},
    {"eta": "0001-01-01T00:00:00+23:00"},
    {"expires": "2000-01-01T00:00:00"},
    {"timelimit": [0.0001, 0.0001]},
    {"timelimit": [-1, -1]},
    {"retries": 1000},
    {"sent_at": "0001-01-01T00:00:00+23:59"},
    {"get": 5},
    {"update": None},
    {"is_eager": True},
    {"called_directly": True},
    {"hostname": 7},
    {"errbacks": 5},
    {"chain": 4},
    {"group": "g", "group_index": "x"},
    {"stamps": {"a": 1}, "stamped_headers": ["a"]},
]
EMBEDDED: list[dict[str, Any]] = [
    {"callbacks": [{"task": "nowhere"}], "errbacks": None, "chain": None, "chord": None},
    {"callbacks": 5, "errbacks": 6, "chain": 7, "chord": 8},
    {"callbacks": None, "errbacks": [3], "chain": [3], "chord": {"x": 1}},
    {"is_eager": True, "called_directly": True, "id": 5, "delivery_info": None},
    {"task": 3},
]


def message(id: uuid.UUID, embed: object, headers: dict[str, Any]) -> Bad:
    made = message_of(id).headers | headers
    return Bad("strange", json.dumps([[str(id)], {}, embed]).encode(), made)


def strange() -> list[tuple[object, dict[str, Any]]]:
    return [*(({}, headers) for headers in HEADERS), *((embed, {}) for embed in EMBEDDED)]


@pytest.mark.in_ci("redis")
def test_unexpected_headers_have_no_effect(platform: Platform) -> None:
    """Each message leads to one attempt, at once, with the time limits of its kind."""
    platform.stack.start(apis=0, sandbox=False, dispatchers=0)
    before = members(platform.stack.workers[0])
    for embed, headers in strange():  # one at a time, or the first message would start them all
        id = accept(KIND, publish=False)
        platform.send(message(id, embed, headers))
        wait_until(Operation.objects.filter(pk=id, state="done").exists)
    assert Attempt.objects.count() == len(strange())
    assert members(platform.stack.workers[0]) == before
