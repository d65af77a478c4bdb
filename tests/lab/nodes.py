"""Rows in the record of nodes, for tests that start no process."""

import uuid
from datetime import timedelta

from django.utils import timezone

from operations.engine.broker.messages import queue_name
from operations.models import Node
from operations.store.accepting import deployments


def add_node(name="celery@host", *, role="celery_worker", silent_for=0, **fields):
    seen_at = timezone.now() - timedelta(seconds=silent_for)
    if role.endswith("worker"):
        fields = {"queues": ["celery"], "pool": "prefork", "capacity": 2, **fields}
    fields = {"serves_all": deployments.serves_all(role), **fields}
    fields = {"started_at": seen_at - timedelta(hours=1), "seen_at": seen_at, **fields}
    return Node.objects.create(id=uuid.uuid4(), name=name, role=role, **fields)


def add_worker_for(queues, name="one", **fields):
    """A worker that reads these queues of operations."""
    return add_node(name, role="sekali_worker", queues=list(map(queue_name, queues)), **fields)
