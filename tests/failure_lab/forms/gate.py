"""Holds a view inside its transaction, just before it saves a review or locks a product."""

import time
from contextlib import contextmanager

import psycopg
from django.db import connection

from operations.http.idempotency import second_click
from tests.lab.waiting import wait_until

_GATE, _ARRIVED = 61, 62
_HOLDERS = """
SELECT count(*) FROM pg_locks JOIN pg_database ON database = pg_database.oid
WHERE locktype = 'advisory' AND datname = current_database() AND classid = %s AND objsubid = 2
"""


def pass_through(**_):
    """It asks again and again, because the server ends a long wait for a lock."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_xact_lock_shared(%s, 0)", [_ARRIVED])
        ask = "SELECT pg_try_advisory_xact_lock_shared(%s, 0)"
        while not cursor.execute(ask, [_GATE]).fetchone()[0]:
            time.sleep(0.05)


def hold_submissions(form_class):
    initialize = form_class.__init__

    def after_the_gate(form, data=None, *args, **kwargs):
        if data is not None:
            pass_through()
        initialize(form, data, *args, **kwargs)

    form_class.__init__ = after_the_gate


class Gate:
    def __init__(self, session):
        self._session = session

    def wait_for(self, *, running, waiting=0):
        """Wait until so many views are at the gate, and so many clicks wait for their first."""

        def holders(lock):
            return self._session.execute(_HOLDERS, [lock]).fetchone()[0]

        wanted = running, waiting
        wait_until(lambda: (holders(_ARRIVED), holders(second_click._LOCK_CLASS)) == wanted)


@contextmanager
def closed_gate(stack):
    with psycopg.connect(stack.database_url, autocommit=True) as session:
        session.execute("SELECT pg_advisory_lock(%s, 0)", [_GATE])
        yield Gate(session)
