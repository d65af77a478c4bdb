"""Other code that uses leases at the same time, and notices when one is taken away."""

import random
import threading
import time
from contextlib import suppress

from locks import Lease, LeaseLost, LeaseUnavailable

#: How many leases they compete for. Whether one is taken away is a matter of chance.
LEASES = 3
#: Seconds.
TTL = 1.0


class LeaseHolder(threading.Thread):
    """Competes for a lease until ``over`` is set.

    Half of the time it works on after its lease has ended, as a paused process does, and releases
    it when another one holds it.
    """

    def __init__(self, number: int, *, seed: int, over: threading.Event) -> None:
        super().__init__(name=f"lease-holder-{number}", daemon=True)
        #: When it learned that a lease was gone before its time (monotonic clock).
        self.taken_away: list[float] = []
        self._random = random.Random(f"{seed}:lease:{number}")
        self._over = over
        self._key = f"failure-lab-{number % LEASES}"

    def run(self) -> None:
        while not self._over.wait(self._random.uniform(0, 0.2)):
            lease = Lease(self._key, ttl=TTL, fenced=False)
            with suppress(LeaseUnavailable):
                if lease.acquire():
                    if self._random.random() < 0.5:
                        time.sleep(1.2 * TTL)
                    else:
                        self._keep(lease)
                    lease.release()

    def _keep(self, lease: Lease) -> None:
        for _ in range(10):
            time.sleep(TTL / 10)
            left, began = lease.remaining(), time.monotonic()
            try:
                lease.renew()
            except LeaseLost:
                # Not ``began``: a fault may start while the request is on its way.
                if (learned := time.monotonic()) - began < left:
                    self.taken_away.append(learned)
                return
