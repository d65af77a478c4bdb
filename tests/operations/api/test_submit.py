"""Submitting operations, one request after the other."""

import json
import uuid
from datetime import timedelta
from typing import Any

import pytest
from django.contrib.auth import get_user_model

from operations.calling.submission import KeyReused, submit
from operations.formats.choices import Category
from operations.models import IdempotencyRecord, Operation
from operations.store.claiming import claims
from operations.store.ending import settlement
from operations.store.ending.ending_types import Dead, Done, Failure, Refusal
from tests.lab.scripted.models import Counter
from tests.operations.api.client import SCRIPTED, SPLIT, Client, new_client
from tests.operations.api.expect import count, problem

pytestmark = pytest.mark.slow


def end(id: str, ending: Done | Refusal | Dead) -> None:
    """Claim and settle it as a worker does."""
    claimed = claims.claim(uuid.UUID(id), "scripted.local", claimed_by="test#1", fifo=False)
    assert claimed is not None
    settlement.settle(claimed, ending, retention=timedelta(hours=1))


@pytest.mark.quick
def test_a_request_with_a_new_key_is_accepted_and_stored(api: Client) -> None:
    """202 at once. The row is pending and has the request id and the trace."""
    trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
    answer = api.post(
        body={"label": "x", "on": "desk"},
        key="first",
        headers={"X-Request-ID": "req-1", "traceparent": trace},
    )
    assert answer.status_code == 202
    body = answer.json()
    assert answer.headers["Location"] == f"/api/v1/operations/{body['id']}"
    assert answer.headers["Retry-After"] == "1"
    assert answer.headers["ETag"] == '"1-pending"'
    assert answer.headers["X-Request-ID"] == "req-1"
    assert "Idempotent-Replayed" not in answer.headers
    assert body == {
        "id": body["id"],
        "kind": "scripted.local",
        "state": "pending",
        "result": None,
        "error": None,
        "waiting": None,
        "progress": None,
        "cancel_requested": False,
        "attempts": 0,
        "created_at": body["created_at"],
        "started_at": None,
        "finished_at": None,
        "version": 1,
    }
    stored = Operation.objects.get(pk=body["id"])
    assert stored.owner_id == api.user
    assert stored.resource == "desk"
    assert (stored.request_id, stored.traceparent) == ("req-1", trace)
    assert uuid.UUID(body["id"]).version == 7
    record = IdempotencyRecord.objects.get(operation_id=body["id"])
    assert (record.owner_id, record.kind, record.key) == (api.user, "scripted.local", "first")


@pytest.mark.quick
def test_a_repeated_request_is_answered_with_the_first_operation(api: Client) -> None:
    """With 202 while it is open. A quoted key is the same key."""
    first = api.post(body={"label": "x"}, key="k")
    for key in ("k", '"k"', '"k";parameter=1'):
        again = api.post(body={"label": "x"}, key=key)
        assert again.status_code == 202
        assert again.headers["Idempotent-Replayed"] == "true"
        assert again.headers["Location"] == first.headers["Location"]
        assert again.json() == first.json()
    assert count(api) == 1
    assert IdempotencyRecord.objects.get(owner_id=api.user).replays == 3


@pytest.mark.req("A4")
@pytest.mark.parametrize(
    ("ending", "state"),
    [
        (Done({"answer": 42}), "done"),
        (Refusal("no_stock", "None left."), "failed"),
        (Dead(Failure(Category.BUG, "RuntimeError", "a bug")), "dead"),
    ],
)
def test_a_replay_after_the_end_is_answered_with_the_result(
    api: Client, ending: Done | Refusal | Dead, state: str
) -> None:
    """With 200, even if the operation failed."""
    first = api.post(key="k")
    end(first.json()["id"], ending)
    again = api.post(key="k")
    assert again.status_code == 200
    assert again.headers["Idempotent-Replayed"] == "true"
    assert "Retry-After" not in again.headers
    assert again.json()["state"] == state
    assert again.json()["id"] == first.json()["id"]
    if state == "failed":
        assert again.json()["error"]["category"] == "refused"
        assert again.json()["error"]["code"] == "no_stock"
    if state == "done":
        assert again.json()["result"] == {"answer": 42}


@pytest.mark.quick
@pytest.mark.req("A4")
def test_the_same_key_with_other_input_is_refused_and_names_the_operation(api: Client) -> None:
    first = api.post(body={"label": "x"}, key="k")
    refused = problem(api.post(body={"label": "y"}, key="k"), 422, "idempotency_key_reused")
    assert refused["operation_id"] == first.json()["id"]
    assert refused["operation"] == first.headers["Location"]
    assert count(api) == 1


@pytest.mark.quick
@pytest.mark.req("A2")
def test_each_owner_and_kind_has_its_own_keys(api: Client) -> None:
    first = api.post(key="k")
    with new_client(api.url) as other:
        second = other.post(key="k")
        assert second.status_code == 202
        assert "Idempotent-Replayed" not in second.headers
        assert problem(other.get(first.headers["Location"]), 404, "not_found")
    third = api.post(SPLIT, key="k")
    assert len({answer.json()["id"] for answer in (first, second, third)}) == 3


def test_all_tokens_of_a_user_share_her_long_keys(api: Client) -> None:
    """So a client that replaces its token repeats no effect."""
    first = api.post(key="k" * 32)
    username = api_username(api)
    with new_client(api.url, username) as same:
        again = same.post(key="k" * 32)
        assert again.json()["id"] == first.json()["id"]
        assert again.headers["Idempotent-Replayed"] == "true"


def api_username(client: Client) -> str:
    return str(get_user_model().objects.get(pk=client.user).get_username())


@pytest.mark.quick
@pytest.mark.req("A6")
@pytest.mark.parametrize(
    "body",
    [
        '{"number": 1, "label": "café", "extra": {"a": 1, "b": [1, 2.5]}}',
        '{"extra":{"b":[1,2.5],"a":1},"label":"café","number":1}',
        ' { "label" : "caf\\u00e9", "number": 1.0, "extra": {"b": [1.0, 2.5], "a": 1} } ',
        '{"number": "1", "label": "café", "extra": {"a": 1, "b": [1, 2.50]}}',
        '{"number": 1, "label": "café", "extra": {"a": 1, "b": [1, 2.5]}, "script": ["ok"]}',
        '{"number": 1, "label": "café", "extra": {"a": 1, "b": [1, 2.5]}, "on": ""}',
        '{"number": 1, "label": "café", "extra": {"a": 1, "b": [1, 2.5]}, "client_time": "9:00"}',
        '{"number": 1, "label": "café", "extra": {"a": 1, "b": [1, 2.5]}, "client_time": "9:01"}',
    ],
)
def test_the_format_of_the_body_does_not_matter(api: Client, body: str) -> None:
    """Order, white space, escapes, 1 and 1.0, defaults, incidental fields."""
    first = api.post(body={"number": 1, "label": "café", "extra": {"a": 1, "b": [1, 2.5]}}, key="k")
    again = api.post(content=body.encode(), key="k")
    assert again.json()["id"] == first.json()["id"]
    assert again.headers["Idempotent-Replayed"] == "true"


@pytest.mark.parametrize(
    "change",
    [
        {"extra": [2, 1]},
        {"extra": [1, 2, 2]},
        {"extra": [1, 2.5]},
        {"extra": ["1", 2]},
        {"extra": [True, 2]},
        {"extra": None},
        {"label": "X"},
        {"number": 0},
        {"on": "desk"},
        {"script": ["ok", "ok"]},
    ],
)
def test_another_value_makes_another_request(api: Client, change: dict[str, Any]) -> None:
    """Also another order of an array, and 1 instead of "1" or true."""
    body = {"extra": [1, 2], "label": "x", "number": 1}
    api.post(body=body, key="k")
    problem(api.post(body={**body, **change}, key="k"), 422, "idempotency_key_reused")


@pytest.mark.quick
def test_an_invalid_body_does_not_use_up_the_key(api: Client) -> None:
    assert api.post(body={"number": "many"}, key="k").status_code == 400
    assert api.post(body={"number": 1}, key="k").status_code == 202


def test_an_invalid_body_with_a_known_key_is_refused(api: Client) -> None:
    """With the errors by field. It is no replay."""
    api.post(body={"number": 1}, key="k")
    errors = problem(api.post(body={"number": "x"}, key="k"), 400, "invalid_request")["errors"]
    assert list(errors) == ["number"]


def test_the_check_of_a_view_refuses_new_requests_and_no_replay(api: Client) -> None:
    """An accepted request is answered whatever has changed since."""
    first = api.post(body={"label": "x"}, key="k")
    Counter.objects.create(name="refusing", value=1)
    try:
        refused = problem(api.post(body={"label": "x"}, key="k2"), 400, "invalid_request")
        assert refused["errors"] == {"label": ["refused"]}
        again = api.post(body={"label": "x"}, key="k")
        assert (again.status_code, again.json()["id"]) == (202, first.json()["id"])
        problem(api.post(body={"label": "y"}, key="k"), 422, "idempotency_key_reused")
    finally:
        Counter.objects.filter(name="refusing").delete()
    assert api.post(body={"label": "x"}, key="k2").status_code == 202


def test_a_record_with_another_fingerprint_version_is_replayed(api: Client) -> None:
    """Such fingerprints cannot be compared."""
    first = api.post(body={"label": "x"}, key="k").json()
    IdempotencyRecord.objects.filter(owner_id=api.user).update(fingerprint_version=99)
    again = api.post(body={"label": "y"}, key="k")
    assert (again.status_code, again.json()["id"]) == (202, first["id"])


def test_an_empty_body_has_no_members(api: Client) -> None:
    """It is valid where no member is required."""
    for headers in ({}, {"Content-Type": "application/json"}, {"Content-Type": "text/plain"}):
        answer = api.http.post(SCRIPTED, headers={"Idempotency-Key": "k", **headers})
        assert answer.status_code == 202
    form = {"Content-Type": "application/x-www-form-urlencoded", "Idempotency-Key": "k"}
    assert api.http.post(SCRIPTED, headers=form).status_code == 202
    assert count(api) == 1


def test_a_chunked_body_is_read(api: Client) -> None:

    def parts() -> Any:
        for part in json.dumps({"label": "in parts"}).encode():
            yield bytes([part])

    headers = {"Idempotency-Key": "k", "Content-Type": "application/json"}
    answer = api.http.post(SCRIPTED, content=parts(), headers=headers)
    assert answer.status_code == 202
    assert Operation.objects.get(pk=answer.json()["id"]).payload["label"] == "in parts"


def test_submit_in_code_shares_the_keys_with_the_api(api: Client) -> None:
    """As a management command uses it."""
    first = api.post(body={"label": "x"}, key="k").json()
    found = submit("scripted.local", owner=api.user, key="k", data={"label": "x"})
    assert (str(found.operation["id"]), found.replayed) == (first["id"], True)
    with pytest.raises(KeyReused):
        submit("scripted.local", owner=api.user, key="k", data={"label": "y"})
    made = submit("scripted.local", owner=api.user, key="k2", data={"label": "x"})
    assert not made.replayed
    assert api.post(body={"label": "x"}, key="k2").json()["id"] == str(made.operation["id"])
