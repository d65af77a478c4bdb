"""One small Django project, whose jobs run on ``$BENCH_TOOL``.

They are those of the module of ``tools`` with the same name, or with that in ``$BENCH_JOBS``.
"""

import os
from importlib import import_module

TOOL = os.environ.get("BENCH_TOOL", "")
MODULE = os.environ.get("BENCH_JOBS", TOOL)
CUSTOMERS = PRODUCTS = 1000
STEPS = 5
#: The items of a batch, and the tasks of a group.
BATCH = GROUP = 100
#: The jobs named "busy" are spread over so many kinds.
BUSY_KINDS = 100
#: A backlog of Celery calls is spread over these.
QUEUES = [f"queue-{number}" for number in range(20)]
#: The limit of the kind that has a rate.
STARTS_PER_SECOND = 100
PROVIDER_CALLS = 200
#: Each endpoint gets an event every two seconds, and has three seconds to respond.
ENDPOINTS, EVENT_INTERVAL, REQUEST_TIMEOUT = 20, 2, 3


def tool():
    return import_module(f"tests.bench.tools.{MODULE}")


def check_source():
    """With ``--against``, fail unless the other commit's packages are the imported ones.

    Celery puts the working directory first in ``sys.path``, which could hide them.
    """
    if "PYTHONSAFEPATH" in os.environ:
        source = os.environ["PYTHONPATH"].split(os.pathsep)[0]
        for name in ("operations", "locks", "sekali"):
            if not (path := import_module(name).__file__).startswith(source):
                raise RuntimeError(f"{path} is not in {source}")
