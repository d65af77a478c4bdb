"""A process that increases a counter again and again under a lease.

Usage, with ``DATABASE_URL`` set:
``python -m tests.locks.leases.incrementer LOCKS_URL BACKEND fenced|unfenced``.
Prints ``done`` or ``refused`` for each round. Ends when its standard input is closed.
"""

import select
import sys
import time

from django.conf import settings

from tests.lab.database_settings import from_environment

#: Seconds. Short, so that the lease of a paused process ends soon.
TTL = 1


def main(locks_url: str, backend: str, *, fenced: bool) -> None:
    settings.configure(
        SEKALI_LOCKS_URL=locks_url,
        SEKALI_LOCKS_BACKEND=backend,
        DATABASES={"default": from_environment()},
    )
    from django.apps import apps

    apps.populate(["locks"])
    from locks import Lease, LeaseUnavailable, fenced_update
    from tests.locks.leases.fenced_counter import FencedCounter

    rows = FencedCounter.objects.all()
    while not select.select([sys.stdin], [], [], 0)[0]:
        lease = Lease("counter", ttl=TTL, wait=5)
        try:
            if not lease.acquire():
                continue
        except LeaseUnavailable:
            continue
        # First write the fence, then read. Otherwise a former holder could still write
        # between this read and this write.
        if fenced and not fenced_update(rows, lease.fence):
            written = False
        else:
            value = rows.get().value
            lease_was_lost = lease.lost
            time.sleep(0.1)  # the work; the test pauses the process here
            if lease_was_lost:
                written = False
            elif fenced:
                written = fenced_update(rows, lease.fence, value=value + 1) == 1
            else:
                written = rows.update(value=value + 1) == 1
        sys.stdout.write("done\n" if written else "refused\n")
        sys.stdout.flush()
        try:
            lease.release()
        except LeaseUnavailable:
            continue


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], fenced=sys.argv[3] == "fenced")
