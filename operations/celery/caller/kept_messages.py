"""What Celery would have done at the broker for one call, kept until the call's fate is known."""

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

from celery.backends.base import Backend
from celery.backends.rpc import RPCBackend
from celery.result import task_join_will_block

from operations.celery.calls import publishing, refusals

#: The body and the other arguments of ``Producer.publish()``.
Publication = tuple[Any, dict[str, Any]]
Hook = Callable[[], None]


class KeptMessages:
    """The subscription to a call's result, its message, and its events.

    :param is_drained: ``testing.drain()`` is running the caller, and will run this call too
    :param on_commit: if ``delay_on_commit()`` makes the call, this takes what must follow the
        commit. It then runs at that call's place among Django's hooks
    """

    def __init__(
        self, app: Any, is_drained: bool, on_commit: Callable[[Hook], None] | None
    ) -> None:
        self.app, self.is_drained, self.on_commit = app, is_drained, on_commit
        self.backend = app.backend
        #: Subscribes to the result. It takes a producer.
        self.subscription: Callable[[Any], object] | None = None
        self.message: Publication | None = None
        self.events: list[Publication] = []
        #: What the call has returned, once it has.
        self.result: weakref.ref[Any] | None = None
        self.is_committed = False
        #: The call is left to Celery.
        self.is_left = False
        _postpone_subscriptions(self.backend)

    def must_subscribe(self) -> bool:
        """Whether the subscription to the result is still needed.

        Celery unsubscribes when the result is freed, which may have happened by now.
        """
        is_freed = self.result is not None and self.result() is None
        return bool(self.subscription) and (not is_freed or isinstance(self.backend, RPCBackend))

    def for_publishing(self) -> "KeptMessages":
        """Return a copy with only what is left to do for a stored call that has returned."""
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
                acquired.publish(event, **options)  # after an error, Celery keeps the event

    def as_before(self, producer: Any, headers: dict[str, Any] | None = None) -> None:
        """Publish as Celery does, with its retries and its errors, and with these headers too."""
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
    """Make the backend leave its subscription to a result to the :class:`KeptMessages`.

    Celery subscribes to the result first. If that fails, the call must still be stored.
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
