"""What Celery would have done at the broker for one call, kept until the call's fate is known."""

import weakref
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from celery.backends.rpc import RPCBackend
from django.db import transaction

#: The body and the other arguments of ``Producer.publish()``.
Publication = tuple[Any, dict[str, Any]]


class Subscription(NamedTuple):
    """To the result of the call."""

    backend: Any
    #: Takes a producer.
    begin: Callable[[Any], object]


@dataclass
class Sender:
    app: Any
    #: ``testing.drain()`` is running the caller, and will run this call too.
    is_drained: bool
    #: The call is that of ``delay_on_commit()``, so it waits even if it is not stored.
    awaits_commit: bool
    subscription: Subscription | None = None
    message: Publication | None = None
    #: What is added to the headers if it is sent as before.
    headers: dict[str, Any] = field(default_factory=dict)
    events: list[Publication] = field(default_factory=list)
    #: What the call has returned, once it has.
    result: weakref.ref[Any] | None = None
    is_committed: bool = False
    #: The call is left to Celery.
    is_left: bool = False

    def take_subscription(self) -> Subscription | None:
        """Celery unsubscribes when the result is freed, which may have happened by now."""
        subscription, self.subscription = self.subscription, None
        is_freed = self.result is not None and self.result() is None
        if subscription and is_freed and not isinstance(subscription.backend, RPCBackend):
            return None
        return subscription

    def as_before(self, producer: Any) -> None:
        """Publish as Celery does, with its retries and its errors."""
        if self.awaits_commit:
            self.awaits_commit = False
            transaction.on_commit(partial(self.as_before, None))
            return
        self.is_left = True
        assert self.message is not None
        body, options = self.message
        with self.app.producer_or_acquire(producer) as acquired:
            if subscription := self.take_subscription():
                subscription.begin(acquired)
            acquired.publish(body, **options | {"headers": options["headers"] | self.headers})
            for event, event_options in self.events:
                acquired.publish(event, **event_options)
