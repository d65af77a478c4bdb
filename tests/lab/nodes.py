"""Rows in the record of nodes, for tests that start no process."""

import uuid
from datetime import timedelta

from django.utils import timezone

from operations.models import Node
from operations.observability.running_workers import Capacity, announce


def add_node(name="celery@host", *, role="celery_worker", silent_for=0, **fields):
    """A ``sekali_worker`` also tells the lease server what it consumes."""
    seen_at = timezone.now() - timedelta(seconds=silent_for)
    if role.endswith("worker"):
        fields = {"queues": ["celery"], "pool": "prefork", "capacity": 2, **fields}
    if role == "sekali_worker" and not silent_for:
        announce(name, fields["queues"], Capacity(fields["capacity"], 2 * fields["capacity"]))
    fields = {"started_at": seen_at - timedelta(hours=1), "seen_at": seen_at, **fields}
    return Node.objects.create(id=uuid.uuid4(), name=name, role=role, **fields)
