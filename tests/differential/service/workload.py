"""Sends the calls of a plan from ``test_same_order_and_endings``."""

import time
from pathlib import Path

from django.db import transaction

from tests.differential.service import OPTIONS, app, note


@app.task
def act(name, action):
    note(name)
    if action == "raise":
        raise KeyError(name)
    while action == "hang" or (action == "wait" and not Path(OPTIONS["directory"], name).exists()):
        time.sleep(0.05)
    return name


def send(groups):
    for group in groups:
        if group["transaction"] is None:
            _send(group["calls"])
            continue
        with transaction.atomic():
            _send(group["calls"])
            transaction.set_rollback(group["transaction"] == "rollback")


def _send(calls):
    for call in calls:
        method = act.apply_async_on_commit if call["on_commit"] else act.apply_async
        id = f"{OPTIONS['name']}-{call['name']}"
        method([call["name"], call["action"]], task_id=id, **call["options"])
