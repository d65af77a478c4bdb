"""Cross-origin requests from browsers (CORS)."""

import pytest

from tests.lab.processes import Stack
from tests.operations.api.client import SCRIPTED, new_client

pytestmark = pytest.mark.slow

ORIGIN = "http://shop.example"


def test_the_allowed_origin_may_send_and_read_all_headers(stack: Stack) -> None:
    """Keys and preconditions in, Location and Retry-After out."""
    stack.env |= {"CORS_ORIGINS": ORIGIN, "CORS_HEADERS": "x-shop"}
    stack.start(workers=0, dispatchers=0, sandbox=False)
    with new_client(stack.api_url) as api:
        asked = (
            "authorization,content-type,idempotency-key,if-match,if-none-match,prefer,"
            # Added by the page's tools, without asking it.
            "baggage,sentry-trace,traceparent,tracestate,x-requested-with,cache-control,pragma,"
            "x-datadog-trace-id,x-datadog-parent-id,x-datadog-tags,x-b3-traceid,newrelic,x-shop"
        )
        preflight = {
            "Origin": ORIGIN,
            "Access-Control-Request-Method": "POST",
            "Access-Control-Request-Headers": asked,
            "Authorization": "",
        }
        answer = api.http.options(SCRIPTED, headers=preflight)
        assert answer.status_code == 200
        assert answer.headers["Access-Control-Allow-Origin"] == ORIGIN
        assert set(asked.split(",")) <= set(
            answer.headers["Access-Control-Allow-Headers"].split(", ")
        )
        elsewhere = api.http.options(SCRIPTED, headers={**preflight, "Origin": "http://evil"})
        assert "Access-Control-Allow-Origin" not in elsewhere.headers
        # A browser must be able to read errors, too, even those from before any view.
        answers = [
            api.post(headers={"Origin": ORIGIN}),
            api.post(headers={"Origin": ORIGIN}, key="a b"),
            api.post(headers={"Origin": ORIGIN}, content=b"x" * 70_000),
            api.post(headers={"Origin": ORIGIN, "Content-Encoding": "gzip"}, content=b"x"),
            api.get("/api/v1/nix", {"Origin": ORIGIN}),
        ]
        assert [answer.status_code for answer in answers] == [202, 400, 413, 415, 404]
        for answer in answers:
            assert answer.headers["Access-Control-Allow-Origin"] == ORIGIN
            exposed = answer.headers["Access-Control-Expose-Headers"].split(", ")
            assert {
                "Location",
                "Retry-After",
                "ETag",
                "Idempotent-Replayed",
                "Preference-Applied",
            } <= set(exposed)
