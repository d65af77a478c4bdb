"""Flaky clients. They repeat a request until they are answered, and log what they are told."""

import random
import socket
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit

import httpx

from tests.lab.without_tls import WITHOUT_TLS

#: Resources of the ``fifo`` operations, shared by all clients.
RESOURCES = 5
#: So many clients go on reading during the drain. Hundreds would leave a small machine's workers no
#: time for the backlog.
READERS = 20


@dataclass(frozen=True)
class Habits:
    """What clients do.

    :param mix: how often each type of request is sent
    :param submits: new requests for each five other actions, most of which read
    :param pause: the longest time between two actions, in seconds
    :param poison: the share of operations that kill their first worker
    :param cancel: the chance that a client who considers cancelling does so
    """

    mix: Mapping[str, int] = field(
        default_factory=lambda: {
            "purchases": 4,
            "scripted": 3,
            "scripted/split": 1,
            "scripted/trusting": 1,
            "scripted/fifo": 3,
            "scripted/workflow": 1,
        }
    )
    submits: int = 2
    pause: float = 0.2
    poison: float = 0.02
    cancel: float = 0.3


@dataclass
class Request:
    """Something that a client wants to be done once, however often it sends it."""

    client: int
    path: str
    key: str
    body: dict[str, Any]
    #: The version of the product on the page from which a purchase was sent; empty: it has none.
    seen: str = ""
    ids: set[str] = field(default_factory=set)
    #: The states that the client was told, one after the other.
    readings: list[str] = field(default_factory=list)
    sent: int = 0
    #: The answer was final and not 2xx: nothing may be done. 412 is the one for an outdated page.
    refused: int | None = None

    @property
    def id(self) -> str | None:
        """The id of the operation, once the client knows it."""
        return next(iter(self.ids), None)


class FlakyClient(threading.Thread):
    """Sends requests until ``over`` is set, then repeats what was not answered yet.

    Then ``answered`` is set, and the first clients only read, until ``drained`` is set.

    ``strange`` are answers that no client may ever get: another user's data, or an error 500.
    """

    def __init__(
        self,
        number: int,
        urls: Sequence[str],
        token: str,
        *,
        seed: int,
        over: threading.Event,
        drained: threading.Event,
        habits: Habits,
    ) -> None:
        super().__init__(name=f"client-{number}", daemon=True)
        self.number = number
        self.requests: list[Request] = []
        self.strange: list[str] = []
        #: When a request to do something was answered (monotonic clock), and after how long.
        self.answers: list[tuple[float, float]] = []
        self.others: list[FlakyClient] = []
        self._urls = urls
        self._token = token
        self._random = random.Random(f"{seed}:{number}")
        self._over = over
        self._drained = drained
        self.answered = threading.Event()
        self._habits = habits
        #: The versions of the product that this client has seen. Some of its pages stay open.
        self._versions: list[str] = []
        self._http = httpx.Client(
            headers={"Authorization": f"Bearer {token}"},
            timeout=15,
            trust_env=False,
            verify=WITHOUT_TLS,
        )

    def run(self) -> None:
        others = [self._read, self._read, self._browse, self._cancel, self._pry]
        actions = [self._submit] * self._habits.submits + others
        while not self._over.wait(self._random.uniform(0, self._habits.pause)):
            self._random.choice(actions)()
        for request in self.requests:
            while not request.ids and request.refused is None and not self._drained.is_set():
                # Wait longer now, or the clients' own repeats could keep a slow API too busy.
                self._send(request, timeout=60)
        self.answered.set()
        reads = self.number < READERS
        while reads and not self._drained.wait(self._random.uniform(0, self._habits.pause)):
            self._browse()
        self._http.close()

    def _submit(self) -> None:
        mix = self._habits.mix
        path = self._random.choices(list(mix), list(mix.values()))[0]
        number = len(self.requests)
        body = self._body(path, f"{self.number}-{number}")
        request = Request(self.number, path, f"k{self.number}-{number}", body)
        if path == "purchases" and self._versions and self._random.random() < 0.3:
            request.seen = self._random.choice(self._versions[-3:])
        self.requests.append(request)
        match self._random.randrange(6):
            case 0:
                self._send_and_hang_up(request)
            case 1:
                self._send(request, timeout=0.02)
            case 2:
                twin = threading.Thread(target=self._send, args=(request,), daemon=True)
                twin.start()
                self._send(request)
                twin.join()
        # Most clients insist at once, some only when all is over.
        for _ in range(self._random.randrange(8)):
            if request.ids or request.refused:
                break
            self._send(request)
        if request.ids:  # every process knows it at once
            self._get(f"operations/{request.id}")

    def _body(self, path: str, label: str) -> dict[str, Any]:
        match path:
            case "purchases":
                return {"sku": "sku-a", "quantity": self._random.randint(1, 3)}
            case "scripted/workflow":
                return {}
            case "scripted/split":  # slow enough to be hit between its two transactions
                return {"label": label, "script": [self._random.choice(["ok", "sleep:0.5"])]}
            case "scripted/trusting":
                return {"label": label, "script": ["sleep:0.5"]}
            case "scripted/fifo":
                on = f"list-{self._random.randrange(RESOURCES)}"  # long enough to meet others there
                return {"label": label, "on": on, "script": ["sleep:0.05"]}
            case _:
                is_poison = self._random.random() < self._habits.poison
                return {"label": label, "script": ["kill", "ok"] if is_poison else ["ok"]}

    def _send(self, request: Request, timeout: float = 5) -> None:
        request.sent += 1
        url = f"{self._random.choice(self._urls)}/api/v1/{request.path}"
        headers = _headers(request)
        sent_at = time.monotonic()
        try:
            answer = self._http.post(url, json=request.body, headers=headers, timeout=timeout)
        except httpx.TransportError:
            time.sleep(0.05)
            return
        if answer.status_code in {200, 202}:
            self.answers.append((time.monotonic(), time.monotonic() - sent_at))
            self._note(request, answer)
        elif answer.status_code in {429, 503}:
            time.sleep(0.2)
        else:
            request.refused = answer.status_code
            if answer.status_code == 412 and request.seen:
                return
            self.strange.append(f"{request.path}: {answer.status_code} {answer.text[:300]}")

    def _send_and_hang_up(self, request: Request) -> None:
        """The request arrives, and nobody reads the answer."""
        request.sent += 1
        prepared = self._http.build_request(
            "POST",
            f"{self._random.choice(self._urls)}/api/v1/{request.path}",
            json=request.body,
            headers={**_headers(request), "Connection": "close"},
        )
        address = urlsplit(str(prepared.url))
        head = f"POST {address.path} HTTP/1.1\r\n" + "".join(
            f"{name}: {value}\r\n" for name, value in prepared.headers.items()
        )
        try:
            with socket.create_connection((address.hostname, address.port), timeout=2) as wire:
                wire.sendall(f"{head}\r\n".encode() + prepared.read())
        except OSError:
            return

    def _read(self) -> None:
        """Poll one of the latest operations, as an impatient client does."""
        known = [request for request in self.requests[-20:] if request.ids]
        if known:
            request = self._random.choice(known)
            if answer := self._get(f"operations/{request.id}"):
                self._note(request, answer)

    def _browse(self) -> None:
        """Read what is cached, while others change it."""
        path = self._random.choice(["inventory", "products/sku-a", "products"])
        answer = self._get(path)
        if answer and path == "products/sku-a" and answer.headers["ETag"] not in self._versions:
            self._versions.append(answer.headers["ETag"])

    def _cancel(self) -> None:
        known = [request for request in self.requests[-3:] if request.ids]
        if known and self._random.random() < self._habits.cancel:
            request = self._random.choice(known)
            url = f"{self._random.choice(self._urls)}/api/v1/operations/{request.id}/cancel"
            try:
                answer = self._http.post(url, timeout=5)
            except httpx.TransportError:
                return
            if answer.status_code == 200:
                self._note(request, answer)

    def _pry(self) -> None:
        """Ask for an operation of another client."""
        other = self._random.choice(self.others)
        foreign = next((request.id for request in other.requests[-5:] if request.ids), None)
        if foreign and (answer := self._get(f"operations/{foreign}", expected=404)):
            self.strange.append(f"saw an operation of another user: {answer.text[:300]}")

    def _get(self, path: str, expected: int = 200) -> httpx.Response | None:
        """The answer, if it is 200. Any other one than ``expected`` is strange."""
        try:
            answer = self._http.get(f"{self._random.choice(self._urls)}/api/v1/{path}", timeout=5)
        except httpx.TransportError:
            return None
        if answer.status_code not in {expected, 200, 429, 503}:
            self.strange.append(f"{path}: {answer.status_code} {answer.text[:300]}")
        return answer if answer.status_code == 200 else None

    def _note(self, request: Request, answer: httpx.Response) -> None:
        operation = answer.json()
        request.ids.add(operation["id"])
        if threading.current_thread() is self:  # answers to twins may overtake each other
            request.readings.append(operation["state"])


def _headers(request: Request) -> dict[str, str]:
    page = {"If-Match": request.seen} if request.seen else {}
    return {"Idempotency-Key": request.key, **page}
