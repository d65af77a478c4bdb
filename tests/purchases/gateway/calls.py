"""Calls to the gateway, with arguments that are the same in all these tests."""

from datetime import UTC, datetime, timedelta

from purchases import gateway
from tests.purchases import payments
from tests.sandbox.controls import SandboxControls

OPERATION = "0190a2c4-0000-7000-8000-000000000001"
KEY = f"{OPERATION}:1"


def charge(
    key: str = KEY, amount: int = 1250, payment_method: str = "pm_card_visa"
) -> gateway.Charge:
    return payments.charge(key, OPERATION, amount, "eur", payment_method)


def block_key(key: str = KEY) -> str:
    return gateway.block_key(key, OPERATION, 1250, "eur")


def a_minute_ago() -> datetime:
    return datetime.now(UTC) - timedelta(minutes=1)


def statuses(sandbox: SandboxControls) -> list[str]:
    return [row["status"] for row in sandbox.charges()]


def error_body(code: str, kind: str = "invalid_request_error") -> bytes:
    return f'{{"error": {{"type": "{kind}", "code": "{code}", "message": "m"}}}}'.encode()
