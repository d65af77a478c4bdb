"""What the tests of lost workers share."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from django.db import connection

from operations.running.attempts import complete_rescue
from operations.store.ending import rescue

DEAD = "Retries and dead letters"


def lose_claim():
    """Rescue the running call on another connection, as a dispatcher does."""

    def run():
        with closing(connection):
            complete_rescue(*rescue.rescue_claims_of("contract"), lambda _: None)

    with ThreadPoolExecutor() as pool:
        pool.submit(run).result()
