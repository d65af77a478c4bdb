"""Queued workflows whose steps use Django's ORM, as in DBOS's guide for Django."""

import os
import signal
from functools import cache, partial

from dbos import DBOS, DBOSClient
from django.db import transaction

from tests.bench.shop import STEPS
from tests.bench.shop import work as jobs

_URL = os.environ["DATABASE_URL"]
_purchase, _step = DBOS.step()(jobs.purchase), DBOS.step()(jobs.step)
_pooled_step, _call_service = DBOS.step()(jobs.pooled_step), DBOS.step()(jobs.call_service)


@DBOS.workflow()
def purchase(number):
    _purchase(number)


@DBOS.workflow()
def noop(number):
    jobs.noop(number)


@DBOS.workflow()
def waiting(number):
    _pooled_step(number)
    _call_service()
    _pooled_step(number)
    jobs.count_job()


@DBOS.workflow()
def steps(number):
    for _ in range(STEPS):
        _step(number)
    jobs.count_job()


def _launch(queues=None):
    names = {"name": "shop", "application_version": "1", "executor_id": str(os.getpid())}
    DBOS(config={**names, "system_database_url": _URL})
    if queues:
        DBOS.listen_queues(queues)
    DBOS.launch()


def install():
    _launch()
    # With one workflow at a time, or the default interval of 1 s, polling would limit the rate.
    DBOS.register_queue("jobs", worker_concurrency=16, polling_interval_sec=0.05)
    DBOS.register_queue("calls", worker_concurrency=50, polling_interval_sec=0.05)
    DBOS.destroy()


def work():
    _launch(["calls" if "BENCH_SERVICE" in os.environ else "jobs"])
    signal.pause()


@cache
def _client():
    return DBOSClient(system_database_url=_URL, application_name="shop")


def send(job, number):
    options = {"queue_name": "calls" if job == "waiting" else "jobs", "workflow_name": job}
    transaction.on_commit(partial(_client().enqueue, options, number))
