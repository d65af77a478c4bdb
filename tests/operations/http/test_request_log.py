"""Request ids, and the log line of each request."""

import json

import pytest

from tests.lab.processes import Stack
from tests.lab.waiting import wait_until
from tests.operations.api.client import Client
from tests.operations.api.expect import problem

pytestmark = pytest.mark.slow


def test_a_client_may_set_the_request_id(api: Client) -> None:
    """Every answer has it, problems included. A malformed id is replaced by a new one."""
    assert api.get("/nix", {"X-Request-ID": "mine-1"}).headers["X-Request-ID"] == "mine-1"
    body = problem(api.get("/nix", {"X-Request-ID": "mine-2"}), 404, "not_found")
    assert body["request_id"] == "mine-2"
    for bad in ("a b", "x" * 129, '"', "<script>", ""):
        made = api.get("/nix", {"X-Request-ID": bad}).headers["X-Request-ID"]
        assert len(made) == 32
        assert made != bad


def test_a_malformed_traceparent_is_ignored(api: Client) -> None:
    for bad in ("x", "00-" + "0" * 32 + "-b7ad6b7169203331-01", "ff-x"):
        assert api.post(headers={"traceparent": bad}).status_code == 202


@pytest.mark.req("H2")
def test_each_request_is_logged(api: Client, api_stack: Stack) -> None:
    """With ids, route, status and duration, and without secrets."""
    accepted = api.post(key="key-in-log", headers={"X-Request-ID": "logged-1"})

    def lines() -> list[dict[str, object]]:
        output = api_stack.apis[0].output().splitlines()
        parsed = [json.loads(line) for line in output if line.startswith("{")]
        return [line for line in parsed if line.get("request_id") == "logged-1"]

    wait_until(lambda: len(lines()) == 1)
    (access,) = lines()
    assert access["operation_id"] == accepted.json()["id"]
    assert access["idempotency_key"] == "key-in-log"
    assert access["replayed"] is False
    assert access["user"] == api.user
    assert access["client"] == "127.0.0.1"
    assert access["event"] == "request_finished"
    assert (access["status"], access["method"]) == (202, "POST")
    assert "path" not in access
    assert access["route"] == "api/v1/scripted"
    assert isinstance(access["ms"], float)
    assert api.token not in api_stack.apis[0].output()


def test_the_error_of_a_request_is_logged_without_personal_values(
    api: Client, api_stack: Stack
) -> None:
    """A bug in a view may tell them."""
    sent = {"X-Request-ID": "logged-2"}
    answer = api.post("/api/v1/scripted/personal", {"label": "Jane Doe"}, headers=sent)
    assert answer.status_code == 500
    (line,) = wait_until(lambda: api_stack.apis[0].events("view_failed", request_id="logged-2"))
    assert "[hidden] is not in the list" in str(line["traceback"])
    assert "Jane Doe" not in api_stack.apis[0].output()
