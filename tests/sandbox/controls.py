"""The sandbox's HTTP interface, for tests: its controls, and direct calls to its gateway."""

from collections.abc import Mapping
from typing import Any

import httpx

from tests.lab.without_tls import WITHOUT_TLS

API_KEY = "sk_test_sandbox"


class SandboxControls:
    """The controls of the sandbox at ``url``."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.gateway_url = f"{url}/gateway"
        self.supplier_url = f"{url}/supplier"
        self.http = httpx.Client(base_url=url, timeout=60, trust_env=False, verify=WITHOUT_TLS)

    def charges(self) -> list[dict[str, Any]]:
        """The rows of the ledger, oldest first."""
        rows: list[dict[str, Any]] = self.http.get("/ledger").json()["charges"]
        return rows

    def supplier_calls(self) -> int:
        """How often the supplier was called."""
        return int(self.http.get("/ledger").json()["supplier_calls"])

    def deliveries(self) -> list[dict[str, Any]]:
        """What the supplier has delivered, oldest first."""
        return self.http.get("/supplier/orders").json()["deliveries"]

    def faults(self, **parts: Mapping[str, Any]) -> None:
        """Replace all faults, e.g. ``faults(gateway={"mode": "error"})``."""
        self.http.put("/faults", json=parts).raise_for_status()

    def forget_keys(self, key: str = "") -> None:
        """Make the gateway forget an idempotency key; empty: all of them."""
        body = {"key": key} if key else {}
        self.http.post("/gateway/forget", json=body).raise_for_status()

    def dispute(self, key: str) -> None:
        """Let the customer dispute the charge that was made under an idempotency key."""
        answer = self.http.post("/gateway/dispute", json={"key": key})
        assert answer.json() == {"disputed": 1}

    def close_dispute(self, key: str, status: str) -> None:
        answer = self.http.post("/gateway/close", json={"key": key, "status": status})
        assert answer.json() == {"closed": 1}

    def reads(self) -> int:
        """How many GET requests the gateway has had."""
        return int(self.http.get("/gateway/reads").json()["reads"])

    def authenticate(self, client_secret: str, *, approve: bool = True) -> None:
        """Pass or fail 3-D Secure."""
        body = {"client_secret": client_secret, "approve": approve}
        self.http.post("/gateway/authenticate", json=body).raise_for_status()

    def decide_refund(self, status: str) -> None:
        """Let the newest refund succeed or fail."""
        body = {"id": self.get("/refunds").json()["data"][0]["id"], "status": status}
        self.http.post("/gateway/refund", json=body).raise_for_status()

    def webhook(self, url: str, **disorder: Any) -> None:
        """Send events to ``url`` from now on, e.g. ``webhook(url, copies=2)``."""
        self.http.put("/gateway/webhook", json={"url": url, **disorder}).raise_for_status()

    def events(self) -> list[dict[str, Any]]:
        """All events since then, oldest first. ``answer``: the status that the webhook returned."""
        events: list[dict[str, Any]] = self.http.get("/gateway/events").json()["events"]
        return events

    def post(self, path: str, key: str | None = None, /, **form: str) -> httpx.Response:
        """Call the gateway, e.g. ``post("/payment_intents", "k", amount="100")``."""
        headers = {"Authorization": f"Bearer {API_KEY}"}
        if key is not None:
            headers["Idempotency-Key"] = key
        return self.http.post(f"/gateway/v1{path}", data=form, headers=headers)

    def pay(self, key: str | None, /, **form: str) -> httpx.Response:
        """Create and confirm a PaymentIntent; ``form`` replaces the default parameters."""
        request = {
            "amount": "500",
            "currency": "eur",
            "confirm": "true",
            "payment_method": "pm_card_visa",
            **form,
        }
        return self.post("/payment_intents", key, **request)

    def get(self, path: str, **params: str) -> httpx.Response:
        """Read from the gateway."""
        headers = {"Authorization": f"Bearer {API_KEY}"}
        return self.http.get(f"/gateway/v1{path}", params=params, headers=headers)

    def reset(self) -> None:
        """Remove all faults and payments."""
        self.http.delete("/faults").raise_for_status()
        self.http.delete("/ledger").raise_for_status()

    def close(self) -> None:
        self.http.close()
