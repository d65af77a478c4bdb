"""Work that no client requests: a schedule, and batches that code enqueues."""

import random
import threading
from datetime import timedelta
from itertools import count

from django.db import Error, connection

from operations.definitions import registry
from operations.engine.enqueueing import Enqueuer
from operations.store.database import execute, fetch_all

TICK = "scripted.tick"
BATCH = 20

#: The witness of the schedule: a row for each tick that was committed as served.
_WITNESS = f"""
CREATE TABLE lab_ticks (at timestamptz);
CREATE FUNCTION lab_note_tick() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN INSERT INTO lab_ticks VALUES (OLD.next_at); RETURN NULL; END $$;
CREATE TRIGGER lab_ticks AFTER UPDATE OF next_at ON operations_schedule FOR EACH ROW
    WHEN (NEW.name = '{TICK}' AND NOT NEW.paused) EXECUTE FUNCTION lab_note_tick()
"""


def add_schedule(stack):
    """Call this before any process starts."""
    stack.env["EXTRA_APPS"] += ",tests.lab.ticking"
    execute(_WITNESS, {})


def served_ticks():
    return [row["at"] for row in fetch_all("SELECT at FROM lab_ticks ORDER BY at", {})]


class BulkCaller(threading.Thread):
    """Enqueues a batch every four seconds, each in a scope of its own, some of them for later."""

    def __init__(self, *, seed, over):
        super().__init__(daemon=True)
        self._random, self._over = random.Random(f"{seed}:bulk"), over
        #: By scope, whether the call returned.
        self.batches = {}

    def run(self):
        for number in count():
            scope = f"bulk-{number}"
            self.batches[scope] = False
            try:
                Enqueuer(registry.get("scripted.local")).using(
                    scope=scope,
                    priority=self._random.randint(-1, 1),
                    run_after=self._random.choice([None, timedelta(seconds=3)]),
                ).enqueue_many([{}] * BATCH)
                self.batches[scope] = True
            except Error:
                pass  # the checker allows all of this batch, or none
            finally:
                connection.close()
            if self._over.wait(4):
                return
