"""What surrounds the processes: time, the way to the database, and the queue."""

import json
import os
import re
import time
from contextlib import suppress

import psycopg
import redis
from django.db import OperationalError
from django.db.backends.postgresql.base import DatabaseWrapper
from django.db.backends.utils import CursorWrapper

from operations.store import database
from operations.store.database.deadline import NoResponse

#: Time passes in the model's steps. The real time adds only enough to keep events in order.
_PACE = 0.01
#: They stand before PostgreSQL's own functions in the search path.
_CLOCK = f"""
CREATE SCHEMA clock;
CREATE TABLE clock.state AS SELECT now() AS start, 0::float8 AS ahead;
CREATE FUNCTION clock.statement_timestamp() RETURNS timestamptz STABLE LANGUAGE plpgsql AS $$
BEGIN
    RETURN (
        SELECT start + (pg_catalog.statement_timestamp() - start) * {_PACE}
            + ahead * interval '1 second'
        FROM clock.state
    );
END $$;
CREATE FUNCTION clock.clock_timestamp() RETURNS timestamptz RETURN clock.statement_timestamp();
"""
_TABLES = """
heartbeat node receipt kindcontrol chordpart chord attemptlog attempt idempotencyrecord deadletter
operation
"""
_CHANGES_A_CALL = re.compile(r"(UPDATE|INSERT INTO) operations_(operation|chord)\b")


class World:
    def __init__(self):
        self.session = psycopg.connect(autocommit=True)
        self.session.execute(_CLOCK)
        self.redis = redis.Redis.from_url(os.environ["REDIS_URL"])
        self.ahead = 0
        #: The process that is taking a step.
        self.acting = "caller"
        #: The processes that can open no connection, and the connections that each has opened.
        self.refused, self._connections = set(), {}
        #: How the next change of a call stalls, and how each one that has stalled goes on.
        self.next_stall, self.stalled = None, []
        #: The text of each statement that has been sent.
        self.statements = set()
        self._replace_clock()
        self._intercept_database()

    def reset(self):
        self.heal()
        self.redis.flushdb()
        tables = (f"DELETE FROM operations_{name};" for name in _TABLES.split())
        self.session.execute("".join(tables))

    def rows(self, sql):
        return self.session.execute(sql).fetchall()

    # --- Time

    def _replace_clock(self):
        monotonic, began, date = time.monotonic, time.monotonic(), time.time()
        time.monotonic = lambda: began + (monotonic() - began) * _PACE + self.ahead
        time.time = lambda: date + time.monotonic() - began
        time.time_ns = lambda: int(time.time() * 10**9)

    def advance(self, seconds):
        self.ahead += seconds
        self.session.execute("UPDATE clock.state SET ahead = %s", [self.ahead])

    # --- The database

    def _intercept_database(self):
        connect, execute = DatabaseWrapper.get_new_connection, CursorWrapper._execute

        def connect_unless_refused(db, parameters):
            if self.acting in self.refused:
                raise psycopg.OperationalError("FATAL: sorry, too many clients already")
            raw = connect(db, parameters)
            self._connections.setdefault(self.acting, []).append(raw)
            return raw

        def execute_or_stall(cursor, sql, parameters, *more):
            self.statements.add(sql)
            if self.next_stall and cursor.db.autocommit and _CHANGES_A_CALL.search(sql):
                self._stall(cursor.db.connection, sql, parameters)
            return execute(cursor, sql, parameters, *more)

        DatabaseWrapper.get_new_connection = connect_unless_refused
        CursorWrapper._execute = execute_or_stall
        database._plans_of = lambda _: None  # prepared statements would pass by the above

    def _stall(self, raw, sql, parameters):
        """The client gives up at its deadline, and the statement commits when the model says so."""
        how, self.next_stall = self.next_stall, None
        text = psycopg.ClientCursor(raw).mogrify(sql, parameters)
        server = psycopg.connect(raw.info.dsn)

        def run():
            with suppress(psycopg.errors.UniqueViolation, psycopg.errors.LockNotAvailable):
                server.execute(text)

        def finish(*, commits):
            with server:
                if commits and how == "on its way":
                    run()
                if not commits:
                    server.rollback()

        if how == "in its commit":
            run()
        self.stalled.append(finish)
        raw.close()
        raise OperationalError("no response") from NoResponse()

    def disconnect(self, process):
        for raw in self._connections.pop(process, ()):
            raw.close()

    def heal(self):
        self.refused.clear()
        self.next_stall = None
        while self.stalled:
            self.stalled.pop(0)(commits=True)

    # --- The queue. A message is the text that Redis has.

    def queue(self):
        """From the first that a worker would get."""
        return self.redis.lrange("celery", 0, -1)[::-1]

    def take(self, message):
        self.redis.lrem("celery", -1, message)
        return message

    def put(self, message, *, redelivered=False):
        """At the front, where Redis also restores an unacknowledged one."""
        data = json.loads(message)
        if redelivered:
            data["properties"]["delivery_info"]["redelivered"] = True
        self.redis.rpush("celery", json.dumps(data))


def header_of(message):
    return json.loads(message)["headers"].get("sekali") or {}


def task_id_of(message):
    return json.loads(message)["headers"]["id"]
