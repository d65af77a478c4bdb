"""Flower wants a password, shows none, and agrees with the platform."""

from typing import Any
from urllib.parse import urlsplit

import httpx
import pytest

from operations.models import Operation
from tests.lab.accepting import accept
from tests.lab.processes import FLOWER_LOGIN, Stack
from tests.lab.waiting import PATIENCE, wait_until

pytestmark = pytest.mark.release

#: By the step of a script: the state of its task in Flower, and of the operation.
_STATES = {
    "ok": ("SUCCESS", "done"),
    "refuse": ("FAILURE", "failed"),
    "payload": ("FAILURE", "dead"),
    "later:600": ("RETRY", "pending"),
}


def test_flower_wants_a_password_and_shows_none(stack: Stack) -> None:
    """Not in the settings of a worker either, where the URLs of all servers are."""
    stack.env |= {"WORKER_EVENTS": "1", "ALLOWED_HOSTS": "api.example.org"}
    stack.add_celery_worker(env={"WORKER_REMOTE_CONTROL": "1"})
    url = stack.add_flower()
    for path in ("", "/api/workers", "/broker", "/metrics"):
        assert httpx.get(f"{url}{path}").status_code == 401
        assert httpx.get(f"{url}{path}", auth=("admin", "wrong")).status_code == 401
        foreign = httpx.get(f"{url}{path}", auth=FLOWER_LOGIN, headers={"Host": "evil.example"})
        assert foreign.status_code == 400
        # Through a tunnel, the browser names the machine that it runs on.
        for host in ("api.example.org", "localhost:5555", "127.0.0.1:5555", "[::1]:5555"):
            answer = httpx.get(
                f"{url}{path}", auth=FLOWER_LOGIN, headers={"Host": host}, timeout=PATIENCE
            )
            assert answer.status_code == 200, host

    def settings_of_workers() -> str:
        answer = httpx.get(f"{url}/api/workers?refresh=true", auth=FLOWER_LOGIN, timeout=PATIENCE)
        assert answer.status_code == 200
        return answer.text if "broker_url" in answer.text.lower() else ""

    shown = wait_until(settings_of_workers, timeout=20)
    ids = {accept(script=[step]): state for step, state in _STATES.items()}

    def tasks() -> dict[str, dict[str, Any]]:
        answer = httpx.get(f"{url}/api/tasks", auth=FLOWER_LOGIN, timeout=PATIENCE)
        found: dict[str, dict[str, Any]] = answer.json()
        return found

    def ended() -> bool:
        found = tasks()
        return all(found.get(str(id), {}).get("state") == state for id, (state, _) in ids.items())

    wait_until(ended, timeout=20)
    for server in (stack.database_url, stack.broker_url, stack.cache_url, stack.locks_url):
        password = urlsplit(server).password
        assert password
        assert password not in shown
    for id, found in tasks().items():
        operation = Operation.objects.get(pk=id)
        assert (found["name"], operation.state) == (operation.kind, ids[operation.pk][1])
        assert id in found["args"]
