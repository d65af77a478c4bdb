"""What happens to processes and servers during a run, one fault after the other.

``disturbances.py`` has the faults that happen at the same time.
"""

import random
import signal
import time
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from django.db import DatabaseError, connection
from django.db.models import Max

from operations.formats.choices import State
from operations.models import Node, Operation
from sekali.conf import conf
from tests.failure_lab.bad_jobs import fill_the_pools
from tests.lab.crash import POINTS, Crash
from tests.lab.launching.termination import kill
from tests.lab.process import Process
from tests.lab.processes import Stack
from tests.lab.rabbitmq import RabbitServer
from tests.lab.server import Server
from tests.lab.services import ROLE, ValkeyServer
from tests.lab.shifted_clock import ShiftedClock
from tests.lab.waiting import poll, wait_until


@dataclass
class Faults:
    """Its public methods are the faults. Each one ends its fault itself.

    :param spared: so many processes of each type are never killed: the first ones
    """

    stack: Stack
    broker: ValkeyServer | RabbitServer
    crash: Crash
    random: random.Random
    clock: ShiftedClock
    spared: int = 0
    #: Processes that ended although nobody killed them.
    ended: list[str] = field(default_factory=list)

    def worker_killed(self) -> None:
        """The whole worker, as when its host fails."""
        self._kill(self.stack.workers)

    def worker_child_killed(self) -> None:
        """A child in the middle of its attempt."""
        children = self.random.choice(self.stack.workers).children()
        kill(self.random.sample(children, min(1, len(children))))

    def worker_paused_past_its_claims(self) -> None:
        """It goes on when others have done its operations."""
        worker = self.random.choice(self.stack.workers)
        held = Operation.objects.filter(
            state=State.RUNNING, claimed_by__regex=f"^{worker.name}[@-]"
        )
        with suppress(DatabaseError):
            poll(held.exists, 2)
            time.sleep(0.2)  # until its handler is in the middle
        worker.stop()
        try:
            ids = list(held.values_list("pk", flat=True))
            ended = Operation.objects.filter(pk__in=ids, finished_at__isnull=False)
            poll(lambda: ended.count() == len(ids), 10, every=0.2)
        except DatabaseError:
            connection.close()
        finally:
            worker.cont()

    def process_killed_at_a_crash_point(self) -> None:
        """Whichever process reaches it first."""
        self._kill_at(self.random.choice(POINTS))

    def workers_killed_around_a_step(self) -> None:
        """Before it, between its work and its checkpoint, after it, and as it begins to wait."""
        for point in ("step.before", "step.ran", "step.committed", "wait.committed"):
            self._kill_at(point)

    def _kill_at(self, point: str) -> None:
        self.crash.arm(point)
        armed = Path(self.stack.env["CRASH_DIR"], point)
        if poll(lambda: not armed.exists(), 2):
            self.crash.wait(point)
        self.crash.disarm(point)
        _revive(self)

    def api_killed(self) -> None:
        self._kill(self.stack.apis)

    def dispatcher_killed(self) -> None:
        self._kill(self.stack.dispatchers)

    def dispatching_process_killed(self) -> None:
        """It stays away until another one has taken over, or for a claim's length."""
        stack, spared = self.stack, self.spared
        with suppress(DatabaseError):
            leaders = Node.objects.filter(dispatches=True).order_by("-seen_at")
            if (leader := leaders.first()) is None:
                return
            name = leader.name.partition("@")[0]
            for process in (*stack.workers[spared:], *stack.dispatchers[spared:]):
                if process.is_running and name in (process.name, f"dispatch-{process.pid}"):
                    process.kill()
                    successors = leaders.filter(seen_at__gt=leader.seen_at).exclude(pk=leader.pk)
                    poll(successors.exists, conf.SEKALI_CLAIM_TTL)
        _revive(self)

    def api_paused(self) -> None:
        _pause(self.random.choice(self.stack.apis))

    def dispatcher_paused(self) -> None:
        """For longer than other dispatchers and workers wait for anything."""
        _pause(self.random.choice(self.stack.dispatchers))

    def rolling_deploy(self) -> None:
        """One host after the other: its processes end in order and start again."""
        stack = self.stack
        hosts = list(zip(stack.apis, stack.workers, stack.dispatchers, strict=True))
        for host in hosts[self.spared :]:
            for process in host:
                process.terminate()
            for process in host:
                process.start(wait=False)
            for process in host:
                process.wait_ready()

    def deploy_under_a_full_pool(self) -> None:
        """A worker ends in order while atomic jobs wait for its connections."""
        worker = self.random.choice(self.stack.workers[self.spared :])
        fill_the_pools(12)
        time.sleep(1)
        worker.terminate()
        worker.start()

    def clock_jumps(self) -> None:
        """That of one process: ten minutes ahead, then ten minutes behind."""
        stack, spared = self.stack, self.spared
        types = stack.apis, stack.workers, stack.dispatchers
        process = self.random.choice([one for all in types for one in all[spared:]])
        right = process.command
        process.command = replace(right, env={**right.env, **self.clock.env})
        process.restart()
        for seconds in (600, -600):
            self.clock.shift(seconds)
            time.sleep(1)
        process.command = right
        process.restart()
        self.clock.shift(0)

    def broker_wiped(self) -> None:
        """While it has messages, which workers would otherwise take at once."""
        for worker in self.stack.workers:
            worker.stop()
        try:
            with suppress(DatabaseError):
                last = Operation.objects.aggregate(last=Max("seq", default=0))["last"]
                sent = Operation.objects.filter(seq__gt=last, sent_at__isnull=False)
                poll(sent.exists, 2)
            if isinstance(self.broker, RabbitServer):
                self.broker.wipe()
            else:
                self.broker.flush()
        finally:
            for worker in self.stack.workers:
                worker.cont()

    def broker_killed(self) -> None:
        if isinstance(self.broker, RabbitServer):
            # After a wipe the queues are new, and RabbitMQ would never start them again. A worker
            # consumes once it has declared all of them.
            wait_until(self.broker.has_consumers, message="no worker consumes")
        _kill_server(self.broker)

    def broker_frozen(self) -> None:
        _freeze(self.broker)

    def broker_restored_from_a_snapshot(self) -> None:
        """It forgets the latest messages, and has those again that were processed since."""
        self.broker.rewind(2)

    def leases_wiped(self) -> None:
        self.stack.lab.locks.flush()

    def leases_killed(self) -> None:
        _kill_server(self.stack.lab.locks)

    def leases_silent(self) -> None:
        """For longer than a lease lasts, and than a transaction may be idle."""
        _freeze(self.stack.lab.locks, conf.SEKALI_LEASE_TTL + 1)

    def leases_restored_from_a_snapshot(self) -> None:
        self.stack.lab.locks.rewind(2)

    def cache_wiped(self) -> None:
        self.stack.lab.cache.flush()

    def cache_killed(self) -> None:
        _kill_server(self.stack.lab.cache)

    def database_killed(self) -> None:
        """Sessions end, and what was not on disk is gone."""
        _kill_server(self.stack.lab.postgres)

    def database_frozen(self) -> None:
        _freeze(self.stack.lab.postgres)

    def database_hangs_past_all_claims(self) -> None:
        _freeze(self.stack.lab.postgres, conf.SEKALI_CLAIM_TTL + 1)

    def workers_reconnect_one_by_one(self) -> None:
        """After an outage in which their claims have expired, and later than the dispatchers."""
        workers = self.random.sample(self.stack.workers, len(self.stack.workers))
        for worker in workers:
            worker.stop()
        try:
            self.database_sessions_cut()
            self.database_hangs_past_all_claims()
        finally:
            for worker in workers:
                time.sleep(conf.SEKALI_CLAIM_TTL / 2 / len(workers))
                worker.cont()

    def database_sessions_cut(self) -> None:
        with self.stack.lab.postgres.connect() as session:
            session.execute(_CUT_SESSIONS)

    def database_takes_no_connections(self) -> None:
        """As when all are in use. Those that are open end too."""
        with self.stack.lab.postgres.connect() as session:
            session.execute(f"ALTER ROLE {ROLE} CONNECTION LIMIT 0")
            session.execute(_CUT_SESSIONS)
            time.sleep(2)
            session.execute(f"ALTER ROLE {ROLE} CONNECTION LIMIT -1")

    def _kill(self, processes: list[Process]) -> None:
        process = self.random.choice(processes[self.spared :])
        process.kill()
        process.start()


def heal(faults: Faults) -> None:
    """Make every server and every process run again."""
    for server in (faults.broker, *faults.stack.lab.servers):
        server.recover()
    for process in faults.stack.processes:
        if process.is_running:
            process.cont()
    _revive(faults)


def _revive(faults: Faults) -> None:
    """Start again what was killed, as a supervisor does."""
    for process in faults.stack.processes:
        if not process.is_running:
            if process.returncode != -signal.SIGKILL:
                faults.ended.append(f"{process.name} ended with {process.returncode}")
            process.discard()
            process.start()


_CUT_SESSIONS = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()
"""


def _pause(process: Process) -> None:
    process.stop()
    time.sleep(conf.SEKALI_CLAIM_TTL + 1)
    process.cont()


def _kill_server(server: Server) -> None:
    server.kill()
    time.sleep(1)
    server.start()


def _freeze(server: Server, seconds: float = 2) -> None:
    server.stop()
    time.sleep(seconds)
    server.cont()
