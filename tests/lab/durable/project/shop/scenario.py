"""Calls every task, and prints what a caller sees."""

import json
import time
from datetime import UTC, datetime
from decimal import Decimal

from celery import group
from django.contrib.auth.models import Group

from shop import late, tasks


def main():
    Group.objects.all().delete()  # the roles of operators
    when = datetime(2030, 1, 2, tzinfo=UTC)
    results = {
        "echo": tasks.echo.delay((1, 2), when, z=Decimal("1.10"), a={"z": 1, "a": 2.0}),
        "context": tasks.context.apply_async(task_id="my id", headers={"own": 1}, priority=3),
        "import": tasks.import_rows.delay(["a", "b", None, "c"]),
        "always_down": tasks.always_down.delay(),
        "count_down": tasks.count_down.apply_async([6], countdown=0.1),
        "gives_up": tasks.gives_up.apply_async(task_id="gives-up"),
        "slow": tasks.slow.delay(),
        "interrupted": tasks.interrupted.delay(),
        "routed": tasks.routed.delay(),
        "chain": (tasks.double.s(1) | tasks.double.s() | tasks.double.s()).delay(),
        "link_error": tasks.broken.apply_async(task_id="broken", link_error=tasks.told.s()),
        "replaced": tasks.replaced.delay(),
        "expired": tasks.echo.apply_async(["late"], countdown=1, expires=0.5),
        "late": late.found_late.delay(),
    }
    ignored = tasks.ignored.delay()
    seen = {"group": group(tasks.double.s(n) for n in (10, 20)).delay().get(timeout=100)}
    for name, result in results.items():
        value = result.get(timeout=100, propagate=False)
        seen[name] = [result.state, result.ready(), repr(value), repr(result.info)]
    while not (Group.objects.filter(name="told").exists() and ignored.state == "SKIPPED"):
        time.sleep(0.05)
    seen["ignored"] = [ignored.ready(), ignored.info]
    seen["unknown"] = tasks.echo.AsyncResult("no such id").state
    seen["by id"] = tasks.double.AsyncResult(results["chain"].id).get(timeout=100)
    seen["rows"] = sorted(Group.objects.values_list("name", flat=True))
    print(json.dumps(seen))  # noqa: T201
