"""The queues of the broker."""

from operations.broker import get_broker
from operations.broker.queue_names import DEAD_LETTER, HOUSEKEEPING
from operations.diagnostics.exporter.sample import Sample, Samples
from operations.kinds import registry
from operations.observability import metrics


def queues() -> Samples:
    """The length of each queue."""
    broker = get_broker()
    for queue in (*registry.queues(), HOUSEKEEPING, DEAD_LETTER):
        yield Sample(metrics.MESSAGES, broker.count_ready(queue), (queue,))
