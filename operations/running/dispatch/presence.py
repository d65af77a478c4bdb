"""Keeps this process's row in the table of nodes: the running workers, dispatchers and beats.

The one statement that renews the row answers two questions.

**Who dispatches?** The nodes are ordered by how long they have been healthy. A node dispatches
unless a live node ahead of it has all of its *abilities*, the strings that say what a dispatcher
can do. A node that stops renewing, hangs or cannot reach its broker goes to the back of that order.
No lock is held, so this works behind a pooler. For a moment two nodes may dispatch, which is safe.

**May this node rescue calls whose claims have expired?** A claim that expired during a database
outage doesn't show that its worker is gone. So a node rescues only when the database is *steady*,
that is, has had no outage for ``SEKALI_CLAIM_TTL``.

A thread with its own connection renews the row, so that the process's other work can't delay it.
"""

import json
import math
import os
import socket
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from typing import NamedTuple

from django.db import connection

from operations.observability import claim_failures, logs, traces
from operations.store.accepting import deployments
from operations.store.database import (
    Row,
    deadline,
    execute,
    fetch_all,
    is_outage,
    is_read_only,
    polling,
)
from operations.store.database.dedicated import dedicated
from sekali import fork_gate
from sekali.conf import conf

log = logs.get_logger(__name__)

#: How many nodes at the head of the order renew their rows often, to be ready to take over. The
#: others renew seldom, because each renewal leaves a dead row version that every node must read
#: while a long transaction is open.
FRONT = 3
#: How often a process renews its row, in seconds. ``OFTEN`` applies to the first ``FRONT``
#: processes in the order for dispatching, and ``SELDOM`` to the others.
OFTEN, SELDOM = 1.25, 5.0
#: After ``SILENCE`` seconds without a renewal, the next node takes over dispatching. ``GAP``
#: seconds without a renewal count as an outage.
SILENCE, GAP = 4.0, 9.0
#: Seconds that one pass of the dispatcher may take before this node lets the next one dispatch.
LONGEST_ROUND = 3.75
#: Seconds between two checks whether a thread is to stop.
_TICK = 0.1

_AGO = "statement_timestamp() - interval '1 second' *"
#: Renews the row, and counts the nodes ahead of this one. A newer node with more abilities also
#: counts as ahead, so that the two don't both dispatch. The exception is a node that has just gone
#: to the back, since its dispatcher may be failing.
#:
#: A new node copies ``steady_since`` from the live nodes. If there are only workers that have
#: stopped renewing, ``steady_since`` is now, because those workers may be about to reconnect.
#:
#: A migration that locks the tables with the claims keeps workers from renewing them. ``unlocked``
#: makes this statement wait for the same locks, so that a node without claims also notices that
#: outage.
_RENEW = f"""
WITH unlocked AS (
    SELECT FROM operations_operation, operations_heartbeat
), live AS (
    SELECT id, abilities, in_line_since, steady_since FROM operations_node
    WHERE id <> %(id)s AND NOT stopped AND seen_at > {_AGO} %(silence)s
), own AS (
    SELECT in_line_since, steady_since, %(was_cut_off)s OR seen_at < {_AGO} %(gap)s AS was_away
    FROM operations_node WHERE id = %(id)s
), times AS (
    SELECT COALESCE(
        (SELECT in_line_since FROM own WHERE NOT was_away AND NOT %(steps_back)s),
        statement_timestamp()
    ) AS in_line_since, COALESCE(
        (SELECT statement_timestamp() WHERE %(was_cut_off)s OR (SELECT was_away FROM own)),
        (SELECT steady_since FROM own),
        (SELECT min(steady_since) FROM live),
        (SELECT statement_timestamp() FROM operations_node
         WHERE capacity > 0 AND NOT stopped LIMIT 1),
        {_AGO} %(ttl)s
    ) AS steady_since
), place AS (
    SELECT count(*) AS ahead FROM live, times
    WHERE live.abilities @> %(abilities)s::jsonb AND (
        (live.in_line_since, live.id) < (times.in_line_since, %(id)s)
        OR NOT live.abilities <@ %(abilities)s::jsonb AND live.in_line_since < {_AGO} %(gap)s
    )
)
INSERT INTO operations_node (
    id, name, role, deployment, serves_all, queues, pool, capacity, abilities, dispatches,
    started_at, seen_at, in_line_since, steady_since, claim_error
)
SELECT %(id)s, %(name)s, %(role)s, %(deployment)s, %(serves_all)s, %(queues)s, %(pool)s,
    %(capacity)s, %(abilities)s, ahead = 0 AND %(abilities)s <> '[]',
    statement_timestamp(), statement_timestamp(), in_line_since, steady_since, %(claim_error)s
FROM times, place
ON CONFLICT (id) DO UPDATE
SET queues = excluded.queues, capacity = excluded.capacity, claim_error = excluded.claim_error,
    abilities = excluded.abilities, dispatches = excluded.dispatches, seen_at = excluded.seen_at,
    in_line_since = excluded.in_line_since, steady_since = excluded.steady_since
RETURNING dispatches, (SELECT ahead FROM place), steady_since <= {_AGO} %(ttl)s AS is_steady,
    seen_at + interval '1 second' * %(gap)s AS steady_until
"""  # noqa: S608
_SIGN_OFF = """
UPDATE operations_node SET stopped = true, dispatches = false, seen_at = statement_timestamp()
WHERE id = %(id)s
"""
_RECORD_TASKS = """
UPDATE operations_node SET tasks = %(tasks)s::jsonb
WHERE id = %(id)s AND tasks IS DISTINCT FROM %(tasks)s::jsonb
"""
_FORGET = f"DELETE FROM operations_node WHERE seen_at < {_AGO} 600"  # noqa: S608


class Offer(NamedTuple):
    """A worker's queues, its type of pool, and how many calls it can run at once."""

    queues: Sequence[str] = ()
    pool: str = ""
    capacity: int = 0


class Presence:
    """Keeps one node's row up to date. A failed renewal is logged, and never raised.

    :param offer: is called at each renewal, since remote control and autoscaling change the result
    :param renew_claims: runs first in each renewal, on the same connection. So the row never says
        that a worker is alive while its claims expire
    :param tasks: returns the Celery tasks of a worker or of beat, for ``controls.worker_tasks``
    """

    def __init__(
        self,
        role: str,
        name: str,
        offer: Callable[[], Offer] = Offer,
        renew_claims: Callable[[], None] = lambda: None,
        tasks: Callable[[], Mapping[str, object]] = dict,
    ) -> None:
        self.id, self.role, self.name = uuid.uuid4(), role, name
        self._offer, self._renew_claims = offer, renew_claims
        self._tasks, self._offered = tasks, Offer()
        self.dispatches = self.is_listed = False
        #: Until when ``is_steady`` (the database has had no recent outage) can be trusted without
        #: renewing the row again, by the database's clock.
        self.steady_until: datetime | None = None
        self._abilities: Callable[[], Sequence[str]] = tuple
        self._is_steady = self._steps_back = False
        #: How many outages this process has noticed, and how many of them a renewal has recorded.
        self._outages = self._recorded_outages = 0
        self._renew_at, self._last_failure = -math.inf, ""
        self._dispatcher_seen_at = math.inf
        # With a SEKALI_CLAIM_TTL below 15 seconds, shorten the intervals in proportion.
        self._scale = min(1, conf.SEKALI_CLAIM_TTL / 15)

    @property
    def is_steady(self) -> bool:
        """Whether no outage was recent, so that an expired claim shows that its worker is gone."""
        return self._is_steady and self._outages == self._recorded_outages

    @property
    def is_recorded(self) -> bool:
        """Whether the latest renewal has succeeded."""
        return self.steady_until is not None and not self._last_failure

    @contextmanager
    def able_to_dispatch(self, abilities: Callable[[], Sequence[str]]) -> Iterator[None]:
        """Make this node a candidate for dispatching during the block.

        Call :meth:`note_dispatcher` often, or the node counts as hanging.
        """
        self._abilities, self._renew_at = abilities, -math.inf
        self.note_dispatcher()
        try:
            yield
        finally:
            self._abilities, self._renew_at = tuple, -math.inf

    def note_dispatcher(self) -> None:
        """Record a sign of life from the dispatcher's thread, to show that it doesn't hang."""
        self._dispatcher_seen_at = time.monotonic()

    def renew_if_due(self) -> None:
        if time.monotonic() >= self._renew_at or self._has_new_offer():
            self.renew()

    def _has_new_offer(self) -> bool:
        """Notice a change at once, or a worker's queues would look unserved after its start."""
        before = self._offered
        with suppress(Exception):  # the next renewal logs the error
            self._offered = self._offer()
        return self._offered != before

    def renew(self, abilities: Sequence[str] | None = None) -> None:
        """Renew this process's ``Node`` row, and learn whether this process must dispatch.

        The answer is kept in :attr:`dispatches`. It is false if the process has no abilities.
        """
        interval, outages, source = OFTEN, self._outages, self._abilities
        try:
            abilities = source() if abilities is None else abilities
            # Set a deadline, so that a silently dead connection is replaced well before the claims
            # expire.
            with deadline.unless_busy(max(conf.SEKALI_CLAIM_TTL / 6, 2)):
                self._renew_claims()
                (row,) = fetch_all(_RENEW, self._parameters(abilities))
        except Exception as error:  # noqa: BLE001  (the process must go on)
            self._renewal_failed(error)
        else:
            if row["dispatches"] != self.dispatches:
                event = "dispatching_started" if row["dispatches"] else "dispatching_handed_over"
                log.info(event, extra={"node": self.name})
            # Keep the order of these assignments. The dispatcher's thread reads them in reverse,
            # and so never sees a new steady_until with an old is_steady.
            self._is_steady, self._recorded_outages = row["is_steady"], outages
            self.steady_until, self._last_failure = row["steady_until"], ""
            self.dispatches, self._steps_back = row["dispatches"], False
            if row["ahead"] >= FRONT or not abilities:
                interval = SELDOM
        if source is self._abilities:  # if the abilities changed meanwhile, renew again at once
            self._renew_at = time.monotonic() + interval * self._scale

    def step_back(self) -> None:
        """Let another process take over dispatching, from the next renewal of this node's row."""
        self._steps_back = True

    def note_outage(self) -> None:
        self._outages += 1

    def sign_off(self) -> None:
        """Mark this node as stopped, so that the next one takes over without waiting."""
        # A test suite may forbid queries by now, which raises no error of the database.
        with suppress(Exception), deadline.within(1):
            execute(_SIGN_OFF, {"id": self.id})

    def record_tasks(self) -> None:
        """Write the node's Celery tasks into its row. Renewals leave that long list out."""
        if tasks := self._tasks():
            execute(_RECORD_TASKS, {"id": self.id, "tasks": json.dumps(tasks)})

    def forget_others(self) -> None:
        """Delete the rows of nodes unseen for ten minutes, unless an outage may be the cause."""
        if self.is_steady and self.is_recorded:
            execute(_FORGET, {})

    def _parameters(self, abilities: Sequence[str]) -> Row:
        offer = self._offer()
        is_held_up = time.monotonic() > self._dispatcher_seen_at + LONGEST_ROUND
        return {
            "id": self.id,
            "name": self.name,
            "role": str(self.role),
            "deployment": deployments.name(),
            "serves_all": deployments.serves_all(self.role),
            "queues": json.dumps(sorted(offer.queues)),
            "pool": offer.pool,
            "capacity": offer.capacity,
            "claim_error": claim_failures.lasting(),
            "abilities": json.dumps(sorted(abilities)),
            "was_cut_off": self._outages != self._recorded_outages,
            "steps_back": self._steps_back or is_held_up,
            "silence": SILENCE * self._scale,
            "gap": GAP * self._scale,
            "ttl": conf.SEKALI_CLAIM_TTL,
        }

    def _renewal_failed(self, error: Exception) -> None:
        if str(error) != self._last_failure:
            self._last_failure = str(error)
            log.warning("node_not_recorded", extra={"node": self.name, "reason": str(error)})
        # Close the connection only if it is broken or read-only, since the server may reject a new
        # one.
        if is_read_only(error) or connection.connection is None or connection.connection.closed:
            connection.close()
        if is_outage(error):
            self.note_outage()
            claim_failures.forget()  # the outage explains them, and they may end with it
        else:
            # After any other error, such as a missing grant on this table, dispatch anyway. It is
            # better that all nodes dispatch than none.
            self.dispatches, self._is_steady, self.steady_until = True, True, None
            self._recorded_outages = self._outages


def name_for(program: str) -> str:
    """Return a name of the form ``program-pid@host``, for a node that Celery has not named."""
    return f"{program}-{os.getpid()}@{socket.gethostname()}"


@contextmanager
def in_background(name: str, run: Callable[[Callable[[float], bool]], None]) -> Iterator[None]:
    """Run the loop ``run`` during the block, in a thread with its own database connection.

    :param run: gets a function that waits for the given seconds, and returns whether to stop
    """
    stopping = threading.Event()

    def target() -> None:
        with dedicated(), traces.unrecorded():
            run(lambda seconds: fork_gate.wait(stopping, seconds))

    thread = fork_gate.Thread(target=target, name=name, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join(2)


def start_thread(target: Callable[[], None]) -> None:
    fork_gate.Thread(target=target, name="sekali-node", daemon=True).start()


@contextmanager
def listed(
    presence: Presence, start: Callable[[Callable[[], None]], None] = start_thread
) -> Iterator[None]:
    """Renew the node's row in a thread during the block, unless an outer block already does.

    :param start: runs a function in a new thread. That may be a real thread while the caller is a
        greenlet, so the two communicate only through plain flags
    """
    if presence.is_listed:
        yield
        return
    presence.is_listed, has_ended = True, False

    def keep() -> None:
        nonlocal has_ended
        try:
            with dedicated(), traces.unrecorded(), polling():
                while presence.is_listed:
                    presence.renew_if_due()
                    fork_gate.sleep(_TICK)
                presence.sign_off()
        finally:
            has_ended = True

    start(keep)
    try:
        yield
    finally:
        presence.is_listed, until = False, time.monotonic() + 2
        while not has_ended and time.monotonic() < until:
            time.sleep(_TICK / 10)
