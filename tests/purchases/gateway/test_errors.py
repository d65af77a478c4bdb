"""Answers that Stripe should never give, and what they become."""

import pickle

import pytest
from pytest_django import Settings

from purchases import gateway
from tests.lab.services import Lab
from tests.purchases import payments
from tests.purchases.gateway.calls import OPERATION, a_minute_ago, block_key, charge, error_body
from tests.sandbox.canned import Canned, canned_server
from tests.sandbox.controls import API_KEY
from tests.sandbox.process import SandboxProcess

pytestmark = pytest.mark.slow


def test_a_gateway_that_is_not_there_is_unavailable(
    lab: Lab, sandbox: SandboxProcess, settings: Settings
) -> None:
    settings.STRIPE_API_BASE = f"http://127.0.0.1:{lab.port()}"
    with pytest.raises(gateway.GatewayUnavailable, match="No response"):
        charge()


def test_without_an_api_key_nothing_is_sent(sandbox: SandboxProcess, settings: Settings) -> None:
    settings.STRIPE_API_KEY = ""
    with pytest.raises(gateway.GatewayUnavailable, match="STRIPE_API_KEY"):
        charge()
    settings.STRIPE_API_KEY = "sk_live_wrong_place"
    with pytest.raises(gateway.GatewayUnavailable, match="401"):
        charge()


@pytest.mark.parametrize(
    "answer",
    [
        Canned(403, error_body("not_allowed")),
        Canned(429, error_body("rate_limit")),
        Canned(400, error_body("rate_limit")),
        Canned(503, error_body("down", "api_error")),
        Canned(502, b"<html>Bad gateway</html>"),
        Canned(502, b'{"error": "bad gateway"}'),
        Canned(502, b'{"error": ["bad gateway"]}'),
        Canned(502, b'{"message": "bad gateway"}'),
        Canned(500, b"<html>", {"Idempotent-Replayed": "true"}),
        Canned(404, b"<html>No such page</html>"),
        Canned(402, b'{"error": "pay for your proxy"}'),
        Canned(200, b"<html>Welcome to the hotel's network</html>"),
        Canned(200, b"{}"),
        Canned(200, b"[]"),
        Canned(200, b"null"),
        Canned(200, b'{"id": "pi_1", "object": "payment_intent", "status": "newly_invented"}'),
        Canned(200, b""),
        Canned(204, b""),
        Canned(200, b"{}", {"Content-Encoding": "gzip"}),
        Canned(302, b"", {"Location": "/elsewhere"}),
    ],
    ids=lambda answer: f"{answer.status} {bytes(answer.body)[:24]!r}",
)
def test_an_unusable_answer_means_unavailable(settings: Settings, answer: Canned) -> None:
    """The answer of a proxy or a broken body is never a business answer."""
    settings.STRIPE_API_KEY = API_KEY
    with canned_server(answer) as server:
        settings.STRIPE_API_BASE = server.url
        for call in (
            charge,
            block_key,
            lambda: gateway.confirm("k", "pi_1"),
            lambda: payments.find_charges(OPERATION, a_minute_ago()),
            lambda: gateway.search_charges(OPERATION),
            lambda: gateway.refund("k", "pi_1"),
            lambda: gateway.list_refunds("pi_1"),
            lambda: gateway.retrieve("pi_1"),
        ):
            with pytest.raises(gateway.GatewayUnavailable):
                call()


@pytest.mark.parametrize(
    ("header", "seconds"), [("7", 7.0), ("0.5", 0.5), ("soon", 0), ("9e9", 0), (None, 0)]
)
def test_a_rate_limit_tells_how_long_to_wait(
    settings: Settings, header: str | None, seconds: float
) -> None:
    settings.STRIPE_API_KEY = API_KEY
    headers = {} if header is None else {"Retry-After": header}
    with canned_server(Canned(429, error_body("rate_limit"), headers)) as server:
        settings.STRIPE_API_BASE = server.url
        with pytest.raises(gateway.GatewayUnavailable) as unavailable:
            charge()
    assert unavailable.value.retry_after == seconds


@pytest.mark.parametrize(
    "raised",
    [
        gateway.GatewayUnavailable("no answer", 3.0),
        gateway.KeyConsumed("consumed"),
        gateway.KeyInUse("in use"),
        gateway.KeyMismatch("mismatch"),
        gateway.Declined("lost_card", "declined", "pi_1"),
        gateway.Rejected("resource_missing", "no such card"),
    ],
)
def test_every_error_can_be_pickled(raised: gateway.GatewayError) -> None:
    """A worker's child process sends its exceptions to the main process."""
    copy = pickle.loads(pickle.dumps(raised))  # noqa: S301  # our own bytes
    assert (type(copy), vars(copy), copy.args) == (type(raised), vars(raised), raised.args)
    assert copy.detail in str(copy)
