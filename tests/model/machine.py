"""The steps of the model, and its invariants."""

import json
import random
from collections import Counter
from contextlib import suppress
from functools import wraps

from celery import chord
from django.db import OperationalError

from operations.store.database import DatabaseUnavailable
from operations.store.housekeeping.prune import prune
from sekali.conf import conf
from tests.model import roles
from tests.model.roles import Node, Worker, runs, work
from tests.model.world import header_of, task_id_of

#: Time passes in slices of so many seconds, in each of which every process shows that it lives.
SLICE = 8

_CALLS = "SELECT payload #>> '{celery,id}', state, losses FROM operations_operation"
_OPEN_CALLS = """
SELECT (to_jsonb(o) - 'payload')::text FROM operations_operation AS o WHERE finished_at IS NULL
"""
_RETRIES = """
SELECT FROM operations_attempt JOIN operations_operation AS o ON o.id = operation_id
WHERE payload #>> '{{celery,id}}' = '{}' AND outcome = 'retry'
"""
_DEAD = """
SELECT payload #>> '{celery,id}', error_type
FROM operations_deadletter JOIN operations_operation AS o ON o.id = operation_id
"""


class Violation(AssertionError):
    pass


def step(weight):
    """Make a method a step, which a random run chooses so often."""

    def decorate(method):
        @wraps(method)
        def checked(machine, *args, **options):
            machine.history.append(f"{method.__name__}{args or ''}{options or ''}")
            method(machine, *args, **options)
            machine.check()

        checked.weight = weight
        return checked

    return decorate


class Machine:
    def __init__(self, world, seed=0):
        world.reset()
        runs.clear()
        self.world, self.chance, self.history = world, random.Random(seed), []
        self.worker, self.other = Worker(world), Node(world, "other")
        #: Messages that the broker will deliver late, each with whether it is a repetition.
        self.held = []
        #: The last state of each call that has had a row, by task id.
        self.stored = {}
        #: The task ids of the calls whose rows have been pruned.
        self.pruned = set()
        #: By task id, how often a worker was lost that may have begun the task.
        self.losses = Counter()
        #: The same by task id and the number of its retry, since a retry starts a new count.
        self.losses_in_a_row = Counter()
        #: The parts of each chord, by the task id of its body.
        self.chords = {}
        #: The bodies that Celery has sent by itself, because the database was away.
        self.bodies_without_row = set()
        #: Those of them whose marker in the result backend is lost.
        self.bodies_without_marker = set()
        #: The task ids of the calls that another service runs. They never end here.
        self.foreign = set()
        self._has_stalled_for = 0
        self._show_life()

    def _pick(self, among):
        return self.chance.choice(among) if among else None

    def _show_life(self):
        for node in (self.worker, self.other):
            node.show_life()

    # --- Callers

    @step(4)
    def call(self, retries=None, stall=None, limit=None):
        retries = self.chance.choice([0, 0, 1]) if retries is None else retries
        self._apply(stall, kwargs={"retries": retries}, time_limit=limit)

    def _apply(self, stall=None, **options):
        """For a while after a stall, ``delay()`` raises. The caller then tries again later."""
        while True:
            self.world.next_stall = stall
            try:
                return work.apply_async(ignore_result=True, **options)
            except DatabaseUnavailable:
                pass
            finally:
                self.world.next_stall = None
            self.advance(16)

    @step(3)
    def call_with_a_time_limit(self):
        self.call(limit=600)

    @step(3)
    def call_while_commits_stall(self):
        self.call(stall=self.chance.choice(["in its commit", "on its way"]))

    @step(3)
    def start_chord(self):
        self.advance(16)  # the caller has forgotten any stall, so all parts are stored
        result = chord([work.si(), work.si()], work.si()).delay()
        self.chords[result.id] = [part.id for part in result.parent]

    @step(1)
    def call_other_service(self):
        self.foreign.add(self._apply(queue="theirs").id)

    @step(2)
    def let_other_service_work(self):
        """Its worker lacks ``make_durable()``, and so runs each message."""
        while message := self.world.redis.rpop("theirs"):
            runs[task_id_of(message), 0] += 1

    # --- The broker. What it loses of a call without a row is lost, as in plain Celery.

    def _stored_message(self):
        return self._pick([each for each in self.world.queue() if "id" in header_of(each)])

    @step(3)
    def lose_message(self):
        if message := self._stored_message():
            self.world.take(message)

    @step(3)
    def delay_message(self):
        if message := self._stored_message():
            self.held.append((self.world.take(message), False))

    @step(3)
    def copy_message(self):
        if message := self._pick([each for each in self.world.queue() if header_of(each)]):
            self.held.append((message, True))

    @step(4)
    def release_message(self):
        if self.held:
            message, is_copy = self.held.pop(self.chance.randrange(len(self.held)))
            self.world.put(message, redelivered=is_copy)

    # --- The worker

    @step(20)
    def receive(self):
        for message in self.world.queue()[:1]:
            self.worker.receive(self.world.take(message))

    @step(2)
    def receive_without_the_task(self):
        if (message := self._stored_message()) and self._is_open(task_id_of(message)):
            self.worker.receive(self.world.take(message), knows_task=False)

    @step(30)
    def go_on(self, child=None, *, stalls=False):
        """A child claims and begins its task, or returns from it, or stores its ending."""
        if child := child or self._pick(self.worker.children):
            self.world.next_stall = "in its commit" if stalls else None
            self.worker.go_on(child)
            self.world.next_stall = None

    @step(3)
    def go_on_while_commits_stall(self):
        self.go_on(stalls=True)

    @step(6)
    def catch_up(self):
        self.worker.catch_up()

    def _lose(self, task_ids):
        self.losses.update(task_ids)
        self.losses_in_a_row.update((id, self._retries(id)) for id in task_ids)

    def _retries(self, task_id):
        return len(self.world.rows(_RETRIES.format(task_id)))

    def _in_the_worker(self):
        """The calls that it has begun, or whose claims and endings it may still have to write."""
        claimed = {id for id, state in self.stored.items() if state == "running"}
        return claimed | {child.task_id for child in self.worker.children if child.has_begun}

    @step(2)
    def kill_child(self):
        if child := self._pick([each for each in self.worker.children if each.has_begun]):
            self._lose([child.task_id])
            self.worker.kill_child(child)

    @step(1)
    def kill_worker(self):
        self.end_stalls()
        self._lose(self._in_the_worker())
        self.worker.kill()
        self.worker = Worker(self.world)
        self.worker.show_life()

    # --- The dispatchers

    @step(8)
    def dispatch(self):
        self.chance.choice([self.worker, self.other]).dispatch()

    @step(2)
    def dispatch_without_the_task(self):
        self.other.dispatch(knows_task=False)

    @step(1)
    def kill_dispatcher(self):
        """It dies between marking calls as sent and publishing them."""
        before = self.world.queue()
        self.other.dispatch()
        for message in set(self.world.queue()).difference(before):
            self.world.take(message)
        self.other.kill()
        self.other = Node(self.world, "other")
        self.other.show_life()

    @step(3)
    def prune(self):
        # Nothing can tell an unconfirmed message from a new call once another message has run that
        # call and it was pruned. The dispatcher sends none while the first is still in its queue.
        waiting = [*self.world.queue(), *self.worker.unacknowledged]
        if not (self.world.stalled or any("unconfirmed" in header_of(each) for each in waiting)):
            with suppress(OperationalError):
                prune()

    # --- The database

    @step(2)
    def refuse_new_connections(self):
        self.world.refused.add("worker")

    @step(1)
    def cut_worker_off(self):
        """Nobody can tell it from a dead one now, so its tasks may run again."""
        self.end_stalls()
        self._lose(self._in_the_worker())
        self.world.refused.add("worker")
        self.world.disconnect("worker")

    @step(4)
    def accept_connections(self):
        self.world.refused.clear()
        for _ in range(2):  # the first try may only notice that its connection was closed
            self.worker.show_life()

    @step(4)
    def end_stalls(self, *, commits=None):
        while self.world.stalled:
            self.world.stalled.pop(0)(
                commits=self.chance.random() < 0.7 if commits is None else commits
            )
        self._has_stalled_for = 0

    # --- Time

    @step(8)
    def advance(self, seconds=None):
        for _ in range(0, seconds or self.chance.choice([8, 16, 40, 72]), SLICE):
            self._has_stalled_for += SLICE * bool(self.world.stalled)
            if self._has_stalled_for > 2 * SLICE:
                self.end_stalls()
            self._show_life()
            self.worker.catch_up()
            self.world.advance(SLICE)
        self._show_life()

    def wander(self, steps):
        methods = [getattr(self, name) for name in dir(self) if not name.startswith("_")]
        methods = [each for each in methods if hasattr(each, "weight")]
        for method in self.chance.choices(methods, [each.weight for each in methods], k=steps):
            method()

    # --- Invariants

    def _is_open(self, task_id):
        return self.stored.get(task_id) in ("pending", "running")

    def require(self, holds, invariant, detail):
        if not holds:
            calls = "\n".join(map(str, self.world.rows(_OPEN_CALLS)))
            raise Violation(f"{invariant}: {detail}\n{calls}\nafter {', '.join(self.history)}")

    def runs_of(self, task_id):
        return runs[task_id, 0]

    def lose_markers(self):
        """Delete what the result backend knows of bodies that were sent in an outage.

        The same is left by a worker that dies between sending a body and writing its marker.
        """
        for key in self.world.redis.keys("celery-task-meta-*"):
            if json.loads(self.world.redis.get(key))["result"] == "sent":
                self.world.redis.delete(key)
        self.bodies_without_marker |= self.bodies_without_row

    def _may_be_sent_again(self, id):
        """Without its marker and its key, only a part's worker knows of a body, and may be lost."""
        is_forgotten = id in self.bodies_without_marker & self.pruned
        return is_forgotten and any(self.losses[part] for part in self.chords[id])

    def check(self):
        calls = self.world.rows(_CALLS)
        self.pruned |= self.stored.keys() - {id for id, *_ in calls}
        for id, state, losses in calls:
            self.stored[id] = state
            self.require(losses <= self.losses[id], "a live worker keeps its claims", id)
        unstored = {task_id_of(each) for each in self.world.queue() if "id" not in header_of(each)}
        self.bodies_without_row |= unstored & self.chords.keys()
        for (id, _), count in runs.items():
            invariant = "a body runs once" if id in self.chords else "a call runs once"
            allowed = 1 + self.losses[id] + self._may_be_sent_again(id)
            self.require(count <= allowed, invariant, f"{id} ran {count} times")
        for body, parts in self.chords.items():
            is_early = runs[body, 0] and not all(runs[part, 0] for part in parts)
            self.require(not is_early, "a body runs after its parts", body)
        for id, cause in self.world.rows(_DEAD):
            in_a_row = self.losses_in_a_row[id, self._retries(id)]
            is_lost = cause == "WorkerLost" and in_a_row >= conf.SEKALI_MAX_LOSSES
            self.require(is_lost or cause == "MayHaveRun", "waiting kills nothing", cause)

    def work_off(self, *, receives=True):
        """Let the worker run what is in the queue, except for calls that wait for the database."""
        for _ in self.world.queue() if receives else ():
            self.receive()
        for child in self.worker.children.copy():
            self.go_on(child)
        while ready := [child for child in self.worker.children if not child.is_waiting]:
            self.go_on(self._pick(ready))

    def finish(self):
        """Once the faults are over, every stored call ends, and every chord gets its body."""
        self.end_stalls()
        self.accept_connections()
        while self.held:
            self.release_message()
        for pause in [8] * 8 + [40] * 20:
            self.work_off()
            self.catch_up()
            self.worker.dispatch()
            self.check()
            waiting = [id for id in self.stored.keys() - self.foreign if self._is_open(id)]
            missing = [body for body in self.chords if self._is_missing(body)]
            if not (waiting or missing or self.world.queue() or self.worker.unacknowledged):
                break
            self.advance(pause)
        self.require(not waiting, "a stored call ends", waiting)
        self.require(not missing, "a chord gets its body", missing)
        for id, state in self.stored.items():
            self.require(state != "done" or runs[id, 0], "a call that is done has run", id)

    def _is_missing(self, body):
        has_dead_call = "dead" in map(self.stored.get, [body, *self.chords[body]])
        return not (runs[body, 0] or has_dead_call)

    def close(self):
        for node in (self.worker, self.other):
            node.kill()
        roles.app.backend.result_consumer.stop()
