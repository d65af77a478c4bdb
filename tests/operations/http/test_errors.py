"""Answers that are the same for every view: unknown addresses, methods, ``Accept``."""

import pytest

from tests.operations.api.client import SCRIPTED, Client
from tests.operations.api.expect import problem

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("method", ["GET", "POST", "PUT", "DELETE", "HEAD", "OPTIONS"])
@pytest.mark.parametrize("path", ["/api/v1/nix", "/api/v1/operations/", "/api/v2/x", "/nix"])
def test_an_unknown_address_is_not_found(api: Client, method: str, path: str) -> None:
    answer = api.http.request(method, path)
    assert answer.status_code == 404
    if method != "HEAD":
        problem(answer, 404, "not_found")


@pytest.mark.parametrize(
    ("method", "path", "allowed"),
    [
        ("GET", SCRIPTED, "POST, OPTIONS"),
        ("DELETE", SCRIPTED, "POST, OPTIONS"),
        ("PUT", "/api/v1/operations", "GET, HEAD, OPTIONS"),
        ("POST", "/api/v1/operations", "GET, HEAD, OPTIONS"),
        ("PATCH", "/api/v1/operations/00000000-0000-7000-8000-000000000000", "GET, HEAD, OPTIONS"),
        ("GET", "/api/v1/operations/00000000-0000-7000-8000-000000000000/cancel", "POST, OPTIONS"),
        ("POST", "/healthz", "GET, HEAD"),
        ("DELETE", "/readyz", "GET, HEAD"),
    ],
)
def test_a_wrong_method_is_answered_with_the_allowed_ones(
    api: Client, method: str, path: str, allowed: str
) -> None:
    answer = api.http.request(method, path)
    problem(answer, 405, "method_not_allowed")
    assert answer.headers["Allow"] == allowed


def test_options_lists_the_methods(api: Client) -> None:
    answer = api.http.options(SCRIPTED)
    assert answer.status_code == 200
    assert answer.headers["Allow"] == "POST, OPTIONS"


@pytest.mark.parametrize("accept", ["text/html", "application/problem+json", "x", "*/*;q=0", ""])
def test_accept_is_ignored(api: Client, accept: str) -> None:
    """So no header can get a replay refused."""
    assert api.post(key="k", headers={"Accept": accept}).status_code == 202
