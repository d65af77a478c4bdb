from functools import partial

import dramatiq
from django.db import transaction

from tests.bench.shop import work

JOBS = {job.__name__: dramatiq.actor(job) for job in (work.purchase, work.noop, work.waiting)}


def send(job, number):
    transaction.on_commit(partial(JOBS[job].send, number))
