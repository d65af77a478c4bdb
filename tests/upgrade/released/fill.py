"""Run by an earlier release: store an operation in every state and a pause, and print a token."""

import sys
from datetime import timedelta
from importlib.util import find_spec
from uuid import UUID

from django.contrib.auth.models import User
from django.test import Client
from earlier import execute, review, tokens

from operations.models import DeadLetter

user = User.objects.create_superuser("operator")
if find_spec("operations.executor"):
    author = user.pk
else:
    from earlier import Author, kind_controls

    author = Author(user.username, user.pk)
    kind_controls.change("parcels.hold", author, "before the upgrade", paused=True)

token = tokens.issue(user, "upgrade", timedelta(days=1))
sys.stdout.write(token)
sys.stdout.flush()
client = Client(headers={"Authorization": f"Bearer {token}"})
# The handler of the last one kills this process.
for state in [
    "pending",
    "cancelled",
    "done",
    "failed",
    "retrying",
    "deferred",
    "dead",
    "replayed",
    "discarding",
    "running",
]:
    body = {"state": state, "price": "9.5", "day": "2026-01-02"}
    accepted = client.post(
        "/api/v1/parcels", body, "application/json", headers={"Idempotency-Key": state}
    )
    id = UUID(accepted.json()["id"])
    if state == "cancelled":
        client.post(f"/api/v1/operations/{id}/cancel", {}, "application/json")
    elif state != "pending":
        execute(id, "parcels.send", process="old/1")
    if decide := {"replayed": review.replay, "discarding": review.discard}.get(state):
        decide(DeadLetter.objects.get(operation=id), by=author, reason="before the upgrade")
