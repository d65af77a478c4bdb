"""Runs the project, and lets the faults happen that ordinary teams have."""

import json
import os
import signal
import sys
import time

from deploy.local import TREE
from operations.formats.choices import OPEN
from operations.models import Operation
from operations.models.unreported import UnreportedSuccess
from operations.store.database import fetch_all
from operations.store.ending.chords import OWES_BODY
from tests.failure_lab.truth.journal import Journal
from tests.host.installation import HostProject
from tests.lab.waiting import poll, wait_until

#: The jobs of a round that start at once.
AT_ONCE = 9
#: Seconds between a supervisor's signal and its kill.
GRACE = 15
KOMBU_CRASH = "Unrecoverable error: AttributeError(\"'NoneType' object has no attribute 'hostname'"


class Drill(HostProject):
    def __init__(self, lab, directory, database, pool):
        env = {"PYTHONPATH": str(TREE), "C_FORCE_ROOT": "1", "REDIS_URL": lab.broker.url}
        env["DJANGO_SETTINGS_MODULE"] = f"{__package__}.settings"
        super().__init__(lab, sys.executable, directory, database, **env)
        self.pool, self.redis, self.journal = pool, lab.broker, Journal(directory)
        #: The names of all jobs that were sent, or that follow one that was.
        self.jobs = []
        #: For each worker that was ended in the middle of its work: when that began and ended.
        self.deaths = []
        #: When Redis last came back without its data.
        self.emptied_at = 0.0

    def start_worker(self):
        options = f"-P {self.pool} -c {AT_ONCE} -l INFO --without-mingle --without-gossip"
        self.worker = self.start(
            f"-m celery -A {__package__}.jobs worker {options}", ready="ready."
        )

    def supervise(self):
        """Replace a worker that kombu has crashed, which it can if Redis goes during an ack."""
        if not self.worker.is_running:
            assert KOMBU_CRASH in self.worker.output(), f"see {self.worker.log}"
            self.start_worker()

    def send_round(self, seconds=0.0):
        """:param seconds: how long each of its jobs takes"""
        self.jobs += self.run("-m", f"{__package__}.calls", len(self.jobs), seconds).split()

    def hold_a_round(self):
        """Send a round, and return when its first jobs are running. They wait for ``release()``."""
        (self.path / "hold").touch()
        self.send_round()
        wait_until(lambda: len(self.journal.runs()) == AT_ONCE)

    def release(self):
        (self.path / "hold").unlink(missing_ok=True)

    def correct_the_bug(self):
        (self.path / "corrected").touch()

    def stop_redis(self, *, keeps_data):
        self.redis.shut_down()
        if not keeps_data:
            self.redis.delete_data()
            self.emptied_at = time.time()

    def signal_cold_shutdown(self):
        self.supervise()
        worker = self.worker
        os.kill(worker.pid, signal.SIGQUIT)
        wait_until(lambda: "terminate all running" in worker.output() or not worker.is_running)

    def shut_down_cold(self):
        """Stop the worker as a supervisor does, which kills one that takes too long.

        Celery waits for threads, and it can hang on the half-written result of a stopped child.
        """
        began_at = time.time()
        self.signal_cold_shutdown()
        poll(lambda: not self.worker.is_running, 0 if self.pool == "threads" else GRACE)
        self.worker.kill()
        self.deaths.append((began_at, time.time()))

    def wait_for_endings(self):
        """Return when no call is running."""
        wait_until(lambda: not Operation.objects.filter(state="running").exists())

    def settle(self):
        """Return when Sekali has nothing left to do without an operator."""

        def is_idle():
            self.supervise()
            return not (
                Operation.objects.filter(state__in=OPEN).exists()
                or UnreportedSuccess.objects.exists()
                or fetch_all(f"SELECT id FROM operations_chord AS c WHERE {OWES_BODY}", {})
            )

        # Twice, since work moves between these tables.
        wait_until(lambda: is_idle() and is_idle(), 300)

    def unstarted_jobs(self):
        return set(self.jobs) - {run.job for run in self.journal.runs()}

    def missing_results(self):
        """The jobs that are done, and whose value Redis lacks although it has not lost it."""
        runs = {run.task_id: run for run in self.journal.runs() if run.ending}
        missing = []
        with self.redis.client() as client:
            for call in Operation.objects.filter(state="done"):
                task_id = call.payload["celery"]["id"]
                stored = json.loads(client.get(f"celery-task-meta-{task_id}") or "{}")
                run = runs[task_id]
                if stored.get("result") != run.job and run.ended_at > self.emptied_at:
                    missing.append(run.job)
        return missing
