"""Holds the messages of calls that are not stored, until ``@idempotent``'s transaction has ended.

Without a key the view has no such transaction, and the task finds the rows that the view has saved.
A rollback doesn't drop the messages, since plain Celery would have sent them.
"""

from functools import partial
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections
from kombu import serialization

from locks.transaction_end import Postponed, find
from operations.celery.caller.blocking import awaiting_connection
from operations.celery.caller.kept_messages import KeptMessages
from operations.celery.tasks import durability


def _postponed() -> Postponed | None:
    return find(awaiting_connection() or connections[DEFAULT_DB_ALIAS], Postponed)


def _postponed_for(app: Any, task: Any) -> Postponed | None:
    """Return the place where a call waits, or None. ``task`` is None if it is unknown."""
    if postponed := _postponed():
        options = durability.options_of(task) if task else durability.applications[app].defaults
        return postponed if options.get("transactional", True) else None
    return None


def producer_for(app: Any, task: Any) -> KeptMessages | None:
    """Return a producer that holds the call's message, or None if the call is sent at once."""
    postponed = _postponed_for(app, task)
    return _Held(app, postponed) if postponed else None


def publish(kept: KeptMessages, task: Any, producer: Any) -> None:
    """Publish a message that Celery has already built, now or after the view's transaction."""
    if not kept.on_commit and (postponed := _postponed_for(kept.app, task)):
        _hold(kept, postponed)
    else:
        kept.as_before(producer)


def release() -> None:
    """Send the held messages now, because the view is about to wait for a result."""
    if postponed := _postponed():
        postponed.follow_up()


class _Held(KeptMessages):
    """Replaces kombu's producer for one call."""

    def __init__(self, app: Any, postponed: Postponed) -> None:
        super().__init__(app, is_drained=False, on_commit=None)
        self._postponed = postponed

    def publish(self, body: Any, **options: Any) -> None:
        if "correlation_id" in options:
            self.message = body, options
            _hold(self, self._postponed)
        else:  # the event ``task-sent``
            self.announce(body, options, None)


def _hold(kept: KeptMessages, postponed: Postponed) -> None:
    # Serialize now, so that the caller gets any error, and may go on to change the arguments.
    assert kept.message is not None
    body, options = kept.message
    content_type, encoding, data = serialization.dumps(body, serializer=options["serializer"])
    kept.message = data, options | {"content_type": content_type, "content_encoding": encoding}
    postponed.functions.append(partial(kept.as_before, None))
