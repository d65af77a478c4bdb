"""The lengths of the brokers' queues, for operations and for Celery tasks."""

from collections import Counter
from contextlib import ExitStack
from functools import cache
from typing import Any

from operations.celery.calls import addresses, connections, refusals
from operations.definitions import registry
from operations.engine.broker import get_broker
from operations.observability import logs, metrics
from operations.operators.controls.needed_servers import needs_own_broker
from operations.operators.diagnostics.exporter.sample import Sample, Samples
from operations.store.accepting import deployments
from operations.store.controls import backlog
from operations.store.controls.workers import Role, place_of
from sekali.conf import conf

log = logs.get_logger(__name__)


def queues() -> Samples:
    """Yield each queue's length, adding up queues of the same name on different brokers."""
    lengths: Counter[str] = Counter()
    if needs_own_broker():
        get_broker().ping()
    else:
        connections.ping_all()
    for queue in registry.queues():
        lengths[queue] = get_broker().count_ready(queue)
    apps = [app for app in list(deployments.applications) if not app.conf.task_always_eager]
    for address, app in {addresses.address_of(app): app for app in apps}.items():
        try:
            lengths.update(_lengths_of_task_queues(app))
        except Exception as error:  # noqa: BLE001  (it must not hide another broker's queues)
            reason = f"{address}: {refusals.reason(error)}"
            log.warning("source_not_read", extra={"source": "broker", "reason": reason})
    for queue, length in lengths.items():
        yield Sample(metrics.MESSAGES, length, (queue,))


def _lengths_of_task_queues(app: Any) -> dict[str, int]:
    """Return the length of each Celery queue that has a waiting call or is a task's default."""
    places = {
        place_of(group.kind, group.queue)
        for group in backlog.already_counted()
        if group.reason != "deployment"
    }
    with ExitStack() as stack:
        timeout = conf.SEKALI_PUBLISH_TIMEOUT
        producer = stack.enter_context(connections.new_producer(app, timeout=timeout))
        # On SQS, asking about an unused queue would create it.
        if producer.connection.transport.driver_type in ("redis", "amqp"):
            places |= {place_of(kind.name) for kind in registry.kinds()}
        channel = cache(lambda producer: stack.enter_context(producer.connection.channel()))
        return {
            name: connections.state_of(app, producer, name, channel).length
            for role, name in sorted(places)
            if name and role == Role.CELERY_WORKER
        }
