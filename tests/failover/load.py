"""Clients that go on while a server fails over."""

import threading
import time
import uuid
from collections import Counter
from typing import Self

import httpx
import pytest
from django.db import OperationalError, connection

from operations.models import Operation
from tests.lab.outcome import expect_done_once, overlapping_attempts
from tests.lab.waiting import wait_until
from tests.operations.api.client import SCRIPTED, Client, new_client

#: Seconds between two requests of a client.
PAUSE = 0.15
#: So many operations are sent at that pace after each step of a test. Then the clients slow down,
#: or they would take the CPU from the servers for which the test waits.
BRISK, LONG_PAUSE = 45, 1.5
#: Lost claims and leases expire soon, but not so soon that a starved worker loses its own.
QUICK_RESCUE = pytest.mark.short_timeouts(
    DATABASE_LOCK_TIMEOUT=5,
    DATABASE_IDLE_IN_TRANSACTION_TIMEOUT=8,
    SEKALI_CLAIM_TTL=10,
    SEKALI_LEASE_TTL=10,
    SEKALI_SOFT_TIME_LIMIT=25,
    SEKALI_TIME_LIMIT=30,
    SEKALI_VISIBILITY_TIMEOUT=40,
)


class Load:
    """Clients that send one operation after the other, during the context.

    Each repeats its request until it is accepted, as a client must.

    :param resources: the operations share so many, and take some time; 0: they have none
    """

    def __init__(self, url: str, *, clients: int = 3, resources: int = 0) -> None:
        self._resources = resources
        #: The id of each operation by its key.
        self.accepted: dict[str, uuid.UUID] = {}
        #: How often requests ended otherwise: the name of an exception, or a status.
        self.failures: Counter[str] = Counter()
        self._over = threading.Event()
        self._brisk_until = BRISK
        self._clients = [new_client(url) for _ in range(clients)]
        self._threads = [
            threading.Thread(target=self._run, args=(client, number), daemon=True)
            for number, client in enumerate(self._clients)
        ]

    def goes_on(self, count: int = 15, timeout: float = 120) -> None:
        """Wait until so many operations that are sent from now on are done."""
        before = self._ids()

        def done() -> bool:
            ids = self._ids() - before
            try:
                return Operation.objects.filter(id__in=ids, state="done").count() >= count
            except OperationalError:
                connection.close()  # its server has failed
                return False

        self._brisk_until = len(self.accepted) + BRISK
        wait_until(done, timeout=timeout, message="work does not go on", every=0.25)
        self._brisk_until = len(self.accepted) + BRISK

    def check(self, timeout: float = 120) -> None:
        """Nothing that was accepted is lost, and nothing was done twice."""
        assert self.failures.keys() <= {"503", *_LOST}, self.failures
        expect_done_once(self._ids(), timeout)
        assert overlapping_attempts() == []

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        for thread in self._threads:
            thread.join(300)
            assert not thread.is_alive(), "a client gets no answer"
        for client in self._clients:
            client.http.close()

    def _ids(self) -> set[uuid.UUID]:
        # From a copy, since the clients add to it while the ids are hashed.
        return set(self.accepted.copy().values())

    def _run(self, client: Client, number: int) -> None:
        sent = 0
        while not self._over.wait(PAUSE if len(self.accepted) < self._brisk_until else LONG_PAUSE):
            sent += 1
            self._send(client, f"{number}-{sent}")

    def _send(self, client: Client, key: str) -> None:
        body: dict[str, object] = {"label": "x"}
        if self._resources:
            number = len(self.accepted) % self._resources
            body |= {"on": f"thing-{number}", "script": ["sleep:0.02"]}
        while key not in self.accepted:
            try:
                answer = client.post(SCRIPTED, body, key=key)
            except httpx.TransportError as error:
                self.failures[type(error).__name__] += 1
            else:
                if answer.status_code in {200, 202}:
                    self.accepted[key] = uuid.UUID(answer.json()["id"])
                    return
                self.failures[str(answer.status_code)] += 1
            time.sleep(0.25)


#: What a client sees of a connection that ends.
_LOST = ("ConnectError", "ReadError", "RemoteProtocolError", "ReadTimeout")
