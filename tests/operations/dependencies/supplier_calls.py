"""Operations that call the supplier."""

import uuid

from django.contrib.auth import get_user_model

from operations.engine.broker import get_broker
from operations.store.waiting.messages import Envelope
from tests.lab.accepting import accept

KIND = "scripted.sync"


def many(count: int) -> list[uuid.UUID]:
    """Accept and publish operations that call the supplier, each of another owner."""
    model = get_user_model()
    users = model.objects.bulk_create(model(username=f"user-{n}") for n in range(count))
    ids = [accept(KIND, publish=False, user=user.pk) for user in users]
    get_broker().publish([Envelope(id, KIND) for id in ids])
    return ids
