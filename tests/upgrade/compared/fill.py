"""Stores calls of both sorts in every state, and prints the ids that the script names."""

import json
import os

from django.contrib.auth.models import User
from django.core.management import call_command
from store.operations import charge, export, send

from operations import testing
from operations.models import Operation

os.environ["BROKEN"] = "1"
call_command("migrate", verbosity=0)
User.objects.create_superuser("operator")
owned = charge.using(owner=User.objects.create_user("customer"))

ids = {"done": owned.enqueue(1).id, "failed": owned.enqueue(2, -1).id}
ids |= {"dead": owned.enqueue(100).id, "done_task": send.delay(1).id}
ids |= {"dead_task": send.delay(100).id, "other_dead_task": send.delay(101, "Bye").id}
testing.drain(raise_errors=False)
assert Operation.objects.filter(state="dead").count() == 3

ids |= {"pending": owned.enqueue(3).id, "pending_task": send.delay(3).id}
ids |= {"scheduled_task": send.apply_async([4], countdown=86_400).id}
for customer_id in (3, 4, 4):
    send.delay(customer_id, subject="News")
    charge.enqueue(customer_id)
    export.delay(customer_id)
print(json.dumps(ids, default=str))  # noqa: T201
