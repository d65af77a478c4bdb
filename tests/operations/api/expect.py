"""Checks that every error of the API must pass."""

import json
from typing import Any

import httpx

from operations.models import Operation
from tests.operations.api.client import Client


def problem(response: httpx.Response, status: int, name: str) -> dict[str, Any]:
    """Assert that the answer is this problem with all its members; return it."""
    assert response.status_code == status, (response.status_code, response.text[:500])
    assert response.headers["Content-Type"] == "application/problem+json"
    body: dict[str, Any] = response.json()
    assert body["type"] == f"urn:sekali:problem:{name}"
    assert body["status"] == status
    assert body["title"]
    assert body["detail"]
    return body


def count(client: Client) -> int:
    """The number of stored operations of this client."""
    return Operation.objects.filter(owner_id=client.user).count()


def status_and_type(answer: bytes) -> tuple[int, str]:
    """Of a raw answer, which must be a complete problem."""
    head, _, body = answer.partition(b"\r\n\r\n")
    assert b"application/problem+json" in head, answer[:500]
    problem_object = json.loads(body)
    status = int(head.split()[1])
    assert problem_object["status"] == status
    return status, problem_object["type"].removeprefix("urn:sekali:problem:")
