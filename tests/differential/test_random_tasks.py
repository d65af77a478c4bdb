"""Tasks return and raise what a seeded generator has chosen, and plain Celery is the oracle.

``service.scripts`` has the values and the errors. It leaves out what plain Celery doesn't survive,
such as ``MemoryError``. ``CHAOS_SEED`` selects other scripts.
"""

import json
import os
import random
from collections import defaultdict
from itertools import count

import pytest

from tests.differential.deployments import SERVICE, read
from tests.lab.waiting import wait_until

pytestmark = [pytest.mark.release, pytest.mark.parametrize("is_durable", [True])]

SEED = int(os.environ.get("CHAOS_SEED") or 1)
SCRIPTS = f"{SERVICE}.scripts"
ACTIONS = ["return", "raise", "raise", "log", "progress", "ignore", "reject"]
RETRIES = ["retry", "retry while handling"]
HOOKS = ["before_start", "on_success", "on_retry", "on_failure", "after_return"]
#: From a hook or in a ``Reject``, these errors reach the main process and end plain Celery's.
NOT_UNPICKLED = "keyword", "Frozen"
PICKLE = {"task_serializer": "pickle", "result_serializer": "pickle", "accept_content": ["pickle"]}
CALLS = """
SELECT json_build_array(call.request_id, call.state, letter.error_type, letter.traceback <> '')
FROM operations_operation AS call
LEFT JOIN operations_deadletter AS letter ON letter.operation_id = call.id
WHERE call.kind <> 'celery:follow'
"""


def generate(chance, names, mixed):
    """Return a script for each value, error and shape, and so many that mix them with the rest."""

    def step(action, **given):
        chosen = {part: chance.choice(names[part]) for part in ("value", "error", "shape")}
        if action in ("reject", "break") and chosen["error"] in NOT_UNPICKLED:
            chosen["error"] = "ordinary"
        return {"action": action} | chosen | given

    def script(*steps, broken_hook=None, **hook_error):
        return {
            "task": chance.choice(names["task"]),
            "steps": steps,
            "link": chance.choice([None, "link", "chain", "chord"]),
            "broken_hook": broken_hook,
            "hook_error": step("break", **hook_error),
        }

    scripts = [
        *(script(step("return", value=value)) for value in names["value"]),
        *(script(step("raise", error=error, shape="alone")) for error in names["error"]),
        *(script(step("raise", error="ordinary", shape=shape)) for shape in names["shape"]),
        # The tracer passes on the error of this hook, instead of returning an outcome.
        script(step("raise"), broken_hook="on_failure", error="Proxying", shape="alone"),
    ]
    for _ in range(mixed):
        retries = [step(chance.choice(RETRIES)) for _ in range(chance.choice([0, 0, 1, 1, 3]))]
        hook = chance.choice(HOOKS) if chance.random() < 0.3 else None
        scripts.append(script(*retries, step(chance.choice(ACTIONS)), broken_hook=hook))
    return {str(place): each | {"name": str(place)} for place, each in enumerate(scripts)}


def evaluate(shop, expression):
    words = shop.call(f"from {SCRIPTS} import *", f"print(json.dumps({expression}))")
    return json.loads(" ".join(words))


def events_of(shop):
    return read(shop.path.parent / f"{shop.path.name}.events")


def start(shop, pool):
    shop.call(f"from {SCRIPTS} import send", "send()")
    return shop.worker(f"-P {pool} -c 1 -I {SCRIPTS}")


def reach_end_of_queue(shop, worker, mark):
    """Wait until the worker has taken one more call. Each step on the way renews the patience."""
    shop.call(f"from {SCRIPTS} import mark", f"mark.delay({mark!r})")
    while (mark, "mark") not in (events := events_of(shop)):
        wait_until(lambda seen=events: events_of(shop) != seen or not worker.is_running, every=0.3)
        assert worker.is_running


def observe(shop, worker):
    """Wait for all scripts, and return by their names what their hooks and links were told."""
    for number in count():
        before = len(events_of(shop))
        reach_end_of_queue(shop, worker, f"mark {number}")
        if len(events_of(shop)) == before + 1:
            shop.endings()  # a retry may still wait in the database
        if len(events_of(shop)) == before + 1:  # no retry or link is left
            break
    worker.terminate(120)
    assert "exited with" not in worker.output()
    seen = defaultdict(lambda: defaultdict(list))
    for name, event, *details in events_of(shop):
        seen[name][event if event in ("follow", "errback") else "hooks"].append([event, *details])
    for each in seen.values():
        each["errback"].sort()  # the main process calls some of them
    return seen


def fits(call, script, hooks):
    """Whether a stored call has ended as the hooks of its last attempt on plain Celery say."""
    state, error, has_traceback = call
    start = max(place for place, (hook, *_) in enumerate(hooks) if hook == "before_start")
    told = {hook: details for hook, *details in hooks[start:]}
    is_success = "on_success" in told and "on_failure" not in told
    if is_success or told["task_postrun"] == ["IGNORED"]:
        return state == "done"
    if state != "dead":
        return state == "failed" and script["task"] == "expecting"
    # Otherwise Celery has failed to handle the error, and the letter has the reason for that.
    is_handled = told["task_postrun"] == ["FAILURE"]
    return has_traceback and (not is_handled or error.endswith(told["on_failure"][-1]))


@pytest.mark.parametrize(
    ("pool", "results", "mixed"),
    [
        ("prefork", "json", 30),
        ("prefork", "json", 200),
        ("prefork", "pickle", 100),
        ("prefork", "none", 100),
        ("threads", "json", 100),
    ],
)
def test_a_task_ends_as_on_plain_celery(new_service, broker, locks, tmp_path, pool, results, mixed):
    settings = {"result_backend": None if results == "none" else locks.url}
    settings |= PICKLE if results == "pickle" else {}
    plain = new_service("plain", broker.url, durable=False, task_default_queue="plain", **settings)
    durable = new_service("durable", broker.url, **settings)
    names = "dict(value=[*VALUES], error=[*ERRORS], shape=[*SHAPES], task=[*TASKS])"
    scripts = generate(random.Random(SEED), evaluate(plain, names), mixed)
    (tmp_path / "scripts").write_text(json.dumps(list(scripts.values())))

    workers = {shop: start(shop, pool) for shop in (plain, durable)}
    expected, seen = (observe(shop, worker) for shop, worker in workers.items())
    if results != "none":
        for shop, observed in (plain, expected), (durable, seen):
            for name, result in evaluate(shop, "results()").items():
                observed[name]["result"] = result
    calls = {id: call for id, *call in durable.column(CALLS)}
    faults = []
    for name, script in scripts.items():
        call = calls[f"durable-{name}"]
        if seen[name] != expected[name] or not fits(call, script, expected[name]["hooks"]):
            sides = {"plain": expected[name], "durable": seen[name], "call": call}
            faults.append(json.dumps({"script": script} | sides))
    assert not faults, "\n".join([f"With CHAOS_SEED={SEED}:", *faults])
    # A main process that fails on an outcome neither acknowledges it nor sends its event.
    assert len({worker.output().count("Pool callback raised") for worker in workers.values()}) == 1
