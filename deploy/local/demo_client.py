"""How ``make demo`` talks to the API, the sandbox and Flower."""

import time
import uuid
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import httpx

#: A call's status, as the API returns it.
Call = dict[str, Any]
OPEN = {"pending", "running"}


def new_key() -> str:
    return f"demo-{uuid.uuid4()}"


class Shop:
    """The running shop, as the demo user sees it. ``run`` has the variables of ``run.env``."""

    def __init__(self, run: Mapping[str, str]) -> None:
        self._run = run
        self._http = httpx.Client(timeout=30, trust_env=False)
        self.admin_url = f"{run['API_URL']}/admin"
        self.flower_url = run.get("FLOWER_URL", "")

    def close(self) -> None:
        self._http.close()

    def send(self, path: str, key: str, body: dict[str, Any]) -> dict[str, Any]:
        return self._request("POST", path, {"Idempotency-Key": key}, body)

    def get(self, path: str) -> dict[str, Any]:
        return self._request("GET", path, {})

    def latest_calls(self) -> list[Call]:
        return list(self.get("operations?page_size=200")["results"])

    def status(self, call: Call) -> Call:
        return self.get(f"operations/{call['id']}")

    def watch(self, call: Call) -> Iterator[Call]:
        """Yield the call's status again and again. The last one is that of the ended call."""
        yield call
        while call["state"] in OPEN:
            time.sleep(0.25)
            call = self.status(call)
            yield call

    def ended(self, call: Call) -> Call:
        return list(self.watch(call))[-1]

    @contextmanager
    def faults(self, **faults: Mapping[str, Any]) -> Iterator[None]:
        """Disturb the sandbox's ``supplier`` or ``gateway`` until the block ends."""
        url = f"{self._run['SANDBOX_URL']}/faults"
        self._http.put(url, json=faults).raise_for_status()
        try:
            yield
        finally:
            self._http.delete(url).raise_for_status()

    def charges(self) -> list[dict[str, Any]]:
        ledger = self._http.get(f"{self._run['SANDBOX_URL']}/ledger")
        return list(ledger.raise_for_status().json()["charges"])

    def dead_letters_in_flower(self) -> int | None:
        """Return the length of the queue ``dead_letter``, or None if Flower doesn't tell it."""
        login = self._run.get("FLOWER_BASIC_AUTH", "").split(",")[0]
        user, _, password = login.partition(":")
        try:
            response = self._http.get(f"{self.flower_url}/api/queues/length", auth=(user, password))
            queues = response.raise_for_status().json()["active_queues"]
        except httpx.HTTPError:
            return None
        return next((each["messages"] for each in queues if each["name"] == "dead_letter"), None)

    def _request(
        self, method: str, path: str, headers: dict[str, str], body: dict[str, Any] | None = None
    ) -> dict[str, Any]:
        """Return the API's JSON. Like any client, resend the request after a 409, 429 or 503."""
        url = f"{self._run['API_URL']}/api/v1/{path}"
        headers = {"Authorization": f"Bearer {self._run['USER_TOKEN']}", **headers}
        while True:
            response = self._http.request(method, url, headers=headers, json=body)
            wait = response.headers.get("Retry-After")
            # A 409 names a time only while the first request with its key is still running.
            if not (response.status_code in {429, 503} or (response.status_code == 409 and wait)):
                return dict(response.raise_for_status().json())
            time.sleep(float(wait or 1))
