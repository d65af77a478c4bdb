"""Keeps what Celery would have sent for one call, until the call commits or is left to Celery."""

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

from celery.backends.base import Backend
from celery.result import task_join_will_block

from operations.celery.calls import publishing, refusals
from sekali import lazy

#: The body and the other arguments of ``Producer.publish()``.
Publication = tuple[Any, dict[str, Any]]
Hook = Callable[[], None]


class KeptMessages:
    """The subscription to a call's result, its message, and its events.

    :param is_drained: ``testing.drain()`` is running the caller, and will run this call too
    :param on_commit: for a call from ``delay_on_commit()``, registers a function to run after the
        commit, at that call's place among Django's ``on_commit`` callbacks
    """

    def __init__(
        self, app: Any, is_drained: bool, on_commit: Callable[[Hook], None] | None
    ) -> None:
        self.app, self.is_drained, self.on_commit = app, is_drained, on_commit
        self.backend = app.backend
        #: The postponed subscription to the call's result, as a function that takes a producer.
        self.subscription: Callable[[Any], object] | None = None
        self.message: Publication | None = None
        self.events: list[Publication] = []
        #: A weak reference to the call's ``AsyncResult``; None until ``send_task()`` has returned.
        self.result: weakref.ref[Any] | None = None
        self.is_committed = False
        #: Whether the call is published as plain Celery would do it, instead of being stored.
        self.is_left = False
        _postpone_subscriptions(self.backend)

    @property
    def connection(self) -> Any:
        """The application's broker connection. Celery only asks it which errors to retry."""
        return self.app.producer_pool.connections.connection

    def must_subscribe(self) -> bool:
        """Return whether the subscription to the result is still needed.

        Celery unsubscribes when the result is freed, which may have happened by now.
        """
        is_freed = self.result is not None and self.result() is None
        return bool(self.subscription) and (
            not is_freed or lazy.is_instance(self.backend, "celery.backends.rpc:RPCBackend")
        )

    def for_publishing(self) -> KeptMessages:
        """Return a copy with only the events and the subscription, for a call that is stored."""
        copy = KeptMessages(self.app, self.is_drained, None)
        copy.backend, copy.events = self.backend, self.events
        if self.must_subscribe():
            copy.subscription, copy.result = self.subscription, self.result
        return copy

    def subscribe(self, producer: Any) -> None:
        if self.subscription and self.must_subscribe():
            self.subscription(producer)
        self.subscription = None

    def announce(self, event: Any, options: dict[str, Any], producer: Any) -> None:
        """Publish an event, or keep it until the call has committed.

        Otherwise Flower would show a call that was rolled back.
        """
        if not (self.is_left or self.is_committed):
            self.events.append((event, options))
        elif self.is_left or not publishing.breaker_of(self.app).is_open:
            with self.app.producer_or_acquire(producer) as acquired:
                # Don't catch an error of the broker. Celery handles it by keeping the event.
                acquired.publish(event, **options)

    def as_before(self, producer: Any, headers: dict[str, Any] | None = None) -> None:
        """Publish the call as plain Celery does, with Celery's retries and errors.

        A call from ``delay_on_commit()`` is published only after the commit.

        :param headers: are added to the message's headers
        """
        if on_commit := self.on_commit:
            self.on_commit = None
            on_commit(partial(self.as_before, None, headers))
            return
        self.is_left = True
        assert self.message is not None
        body, options = self.message
        options = options | {"headers": options["headers"] | (headers or {})}
        with self.app.producer_or_acquire(producer) as acquired:
            refusals.despite_earlier(partial(self.subscribe, acquired))
            refusals.despite_earlier(partial(acquired.publish, body, **options))
            for event, event_options in self.events:
                acquired.publish(event, **event_options)


def _postpone_subscriptions(backend: Any) -> None:
    """Patch the result backend, so that :class:`KeptMessages` can subscribe to a result later.

    Celery subscribes before it publishes. An outage of the backend would then keep the call from
    being stored.
    """
    subscribes = type(backend).on_task_call is not Backend.on_task_call
    if subscribes and "on_task_call" not in vars(backend):

        def on_task_call(producer: Any, task_id: str) -> Any:
            subscribe = partial(type(backend).on_task_call, backend, task_id=task_id)
            if not isinstance(producer, KeptMessages):
                return subscribe(producer)
            if not task_join_will_block():
                producer.subscription = subscribe
            return None

        backend.on_task_call = on_task_call
