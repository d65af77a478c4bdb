"""Lists the project's ``celery worker`` among the nodes, and lets it dispatch in its turn."""

import threading
import time
from contextlib import ExitStack
from functools import partial
from typing import Any

from celery import bootsteps
from celery.worker import state
from django.conf import settings

from operations.celery.caller import left_out
from operations.dispatch.presence import Offer, Presence, in_background
from operations.dispatch.turns import take_turns
from operations.models import Node
from operations.observability import liveness
from sekali.conf import conf


class Membership(bootsteps.StartStopStep):
    requires = ("operations.celery.main.upkeep:Upkeep",)

    def __init__(self, parent: Any, **options: Any) -> None:
        super().__init__(parent, **options)
        self._running = ExitStack()

    def include_if(self, parent: Any) -> bool:
        return not left_out.why_without_store(parent.app)

    def start(self, parent: Any) -> None:
        presence = Presence(Node.Role.CELERY_WORKER, parent.hostname, partial(_offer, parent))
        turns = partial(take_turns, presence, None)
        self._running.enter_context(in_background("sekali-dispatcher", turns))

    def stop(self, _parent: Any) -> None:
        self._running.close()

    terminate = stop


class SignOfLife(bootsteps.StartStopStep):
    """Touches ``SEKALI_ALIVE_PATH`` from the event loop, once the worker has begun to consume.

    That loop also stands still while the worker reconnects or runs a task on the solo pool. A
    restart would help in neither case, so a thread stands in then.
    """

    requires = ("celery.worker.consumer:Tasks",)

    def __init__(self, parent: Any, **options: Any) -> None:
        super().__init__(parent, **options)
        self.enabled = settings.configured and bool(conf.SEKALI_ALIVE_PATH)
        self._timer: Any = None

    def start(self, parent: Any) -> None:
        if self._timer is None:
            threading.Thread(target=self._stand_in, args=[parent], daemon=True).start()
        liveness.show_life()
        self._timer = parent.timer.call_repeatedly(liveness.INTERVAL, liveness.show_life)

    def stop(self, _parent: Any) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _stand_in(self, consumer: Any) -> None:
        while True:
            time.sleep(liveness.INTERVAL)
            if self._timer.canceled or (
                state.active_requests and _name_of(consumer.pool) == "solo"
            ):
                liveness.show_life()


def _offer(worker: Any) -> Offer:
    # Until it has connected, and while it reconnects, a worker takes nothing.
    consumer = worker.consumer.connection and worker.consumer.task_consumer
    queues = list(consumer.queues) if consumer else []
    capacity = getattr(worker, "max_concurrency", None) or worker.pool.num_processes
    return Offer([queue.name for queue in queues], _name_of(worker.pool), capacity)


def _name_of(pool: Any) -> str:
    """As ``--pool`` spells it."""
    name = type(pool).__module__.removeprefix("celery.concurrency.")
    return "threads" if name == "thread" else name
