"""Run up to ``$BENCH_STAGE``, and print the number of modules and the seconds of CPU."""

import sys
import time
from uuid import uuid4

import django
from django.core.management import call_command
lazy from django.test import Client

from tests.bench.small_shop import STAGE


def first_request():
    response = Client().post(
        "/orders", {"name": uuid4()}, headers={"Idempotency-Key": str(uuid4())}
    )
    assert response.status_code == 201, response.content


django.setup()
match STAGE:
    case "check":
        call_command("check")
    case "first_request":
        first_request()
    case "new_database":
        call_command("migrate", run_syncdb=True, skip_checks=True, verbosity=0)
sys.stdout.write(f"{len(sys.modules)} {time.process_time()}\n")
