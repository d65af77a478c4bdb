"""All that uses the platform during a run."""

import threading
from datetime import timedelta

from django.contrib.auth import get_user_model
from django.db import DatabaseError, connection

from operations.http import tokens
from operations.models import Operation
from tests.failure_lab.background_work import BulkCaller
from tests.failure_lab.clients import FlakyClient, Habits
from tests.failure_lab.lease_holders import LeaseHolder
from tests.failure_lab.mixed.callers import MixedCaller
from tests.lab.accepting import backlog, owner

#: Operations that one statement stores.
WAVE = 1000
#: Seconds until each client must have an answer to each of its requests after the last fault.
ANSWER_LIMIT = 240.0


class Load:
    """Flaky clients, other code with leases, and for a soak also operations by the thousand."""

    def __init__(
        self, urls: list[str], *, seed: int, clients: int, habits: Habits, waves: bool, mixed: bool
    ) -> None:
        """
        :param waves: store operations by statements whenever the workers have nearly done all
        :param mixed: also enqueue the mixed work
        """
        self._over, self._drained = threading.Event(), threading.Event()
        self.clients = [
            FlakyClient(
                number,
                urls,
                tokens.issue(get_user_model()(owner(f"c{number}")), "lab", timedelta(days=1)),
                seed=seed,
                over=self._over,
                drained=self._drained,
                habits=habits,
            )
            for number in range(clients)
        ]
        for client in self.clients:
            client.others = [other for other in self.clients if other is not client]
        self.holders = [LeaseHolder(number, seed=seed, over=self._over) for number in range(9)]
        self.bulk = BulkCaller(seed=seed, over=self._over)
        self._stored = 0
        self._threads: list[threading.Thread] = [*self.clients, *self.holders, self.bulk]
        self._mixed = MixedCaller(seed=seed, over=self._over) if mixed else None
        if self._mixed:
            self._threads.append(self._mixed)
        if waves:
            self._threads.append(threading.Thread(target=self._store_waves, daemon=True))

    def start(self) -> None:
        for thread in self._threads:
            thread.start()

    def count(self) -> int:
        """The operations so far."""
        return self._stored + sum(len(client.requests) for client in self.clients)

    def end(self) -> None:
        """Request nothing new; return when each client has an answer to all it has requested.

        Some clients go on reading.
        """
        self._over.set()
        self.bulk.join()
        if self._mixed:
            self._mixed.join()
            if self._mixed.error:
                raise self._mixed.error
        for client in self.clients:
            assert client.answered.wait(ANSWER_LIMIT), f"{client.name} gets no answer"

    def close(self) -> None:
        self._over.set()
        self._drained.set()
        for thread in self._threads:
            thread.join()

    def _store_waves(self) -> None:
        waiting = Operation.objects.filter(state="pending")
        while not self._over.wait(0.5):
            try:
                if waiting.count() < WAVE / 2:
                    backlog(WAVE, analyze=False)
                    self._stored += WAVE
            except DatabaseError:
                connection.close()
        connection.close()
