"""Each function calls tasks, and returns what the caller saw."""

from pathlib import Path

from celery import chord, group
from mysite import app

from shop import tasks
from shop.notes import read_notes, wait_for, wait_for_note


def ending(result):
    value = result.get(propagate=False)
    return [result.state, type(value).__name__ if isinstance(value, Exception) else value]


def calls():
    results = {
        "context": tasks.context.apply_async(
            task_id="own id", headers={"own": 1}, priority=3, app_id="shop", time_limit=600
        ),
        "routed": tasks.routed.delay(),
        "by name": app.send_task("shop.tasks.add", [1, 2]),
        "delayed": tasks.add.apply_async([1], countdown=0.5),
        "retried": tasks.flaky.delay(2),
        "given up": tasks.flaky.delay(3),
        "errback": tasks.broken.apply_async(task_id="broken", link_error=tasks.told.s()),
        "expired": tasks.add.apply_async([1], countdown=1, expires=0.5),
        "expired in retries": tasks.never_ready.apply_async(expires=3),
        "requeued": tasks.requeued.delay(),
        "chain": (tasks.add.s(1) | tasks.add.s(2) | tasks.add.s(3)).delay(),
        "chord": chord([tasks.add.s(1), tasks.add.s(2)], tasks.total.s()).delay(),
        "failing chord": chord([tasks.add.s(1), tasks.broken.s()], tasks.total.s()).delay(),
        "replaced": tasks.replaced.delay(),
    }
    seen = {name: ending(result) for name, result in results.items()}
    seen["group"] = group(tasks.add.s(n) for n in range(3)).delay().get()
    seen["chunks"] = tasks.add.chunks([(1, 2), (3, 4), (5, 6)], 2).delay().get()
    seen["large"] = len(tasks.echo.delay("x" * 300_000).get())
    wait_for_note("told", "broken", "ValueError")
    return seen


def results():
    parent = tasks.parent.delay()
    parent.get()
    seen = {"children": [[child.id, child.get()] for child in parent.children]}
    parent.forget()
    seen["forgotten"] = app.AsyncResult(parent.id).state

    progress = tasks.progress.delay()
    messages = []  # also those of other tasks that this process has called
    # Celery passes on no message of a task that has ended before get() listens.
    progress.get(on_message=messages.append, on_interval=Path("listening.open").touch)
    seen["messages"] = [each["status"] for each in messages if each["task_id"] == progress.id]

    unheard = tasks.unheard.delay()
    wait_for_note("signal", "postrun", tasks.unheard.name, "SUCCESS", None, None)
    return seen | {"ignored": [unheard.state, unheard.result]}


def control():
    inspect = app.control.inspect(timeout=100, limit=1)
    running = tasks.work.apply_async(["inspected"], {"gate": "inspected"}, task_id="running")
    wait_for(lambda: any(each[:2] == ["start", "inspected"] for each in read_notes()))
    active = wait_for(lambda: inspect.query_task("running")["shop@test"])["running"][1]
    Path("inspected.open").touch()
    revoked = tasks.add.apply_async([1], countdown=3)
    app.control.revoke(revoked.id, reply=True, timeout=100, limit=1)
    wait_for_note("signal", "revoked", tasks.add.name, None, False, False)
    return {
        "ping": inspect.ping(),
        "registered": [name for name in inspect.registered()["shop@test"] if "shop." in name],
        "queues": sorted(queue["name"] for queue in inspect.active_queues()["shop@test"]),
        "active": [active[name] for name in ("name", "args", "kwargs")],
        "inspected": ending(running),
        "revoked": ending(revoked),
    }


def hard_limit():
    result = tasks.endless.apply_async(
        ["hard"], task_id="hard", time_limit=2, link_error=tasks.told.s()
    )
    return ending(result)


def soft_limit():
    return ending(tasks.endless.apply_async(["soft"], soft_time_limit=2))


def terminate():
    result = tasks.endless.delay("terminated")
    wait_for_note("began", "terminated")
    result.revoke(terminate=True, signal="KILL")
    return ending(result)
