"""Workers and their queues, attempts that hang, schedules, and the calls of other deployments."""

from collections import Counter

from operations.calling.schedules.overdue import overdue
from operations.celery.beat import entries as beat
from operations.definitions import registry
from operations.observability import metrics
from operations.operators.controls import unknown_outcomes
from operations.operators.diagnostics.exporter.sample import Sample, Samples
from operations.operators.diagnostics.figures import hanging, queues
from operations.store.accepting import deployments
from operations.store.controls import workers
from operations.store.controls.workers import Role


def consumers() -> Samples:
    """Yield the number of running processes by role, and each queue's backlog and workers."""
    running = [each for each in workers.running() if not (each.is_foreign or each.is_lost)]
    for role in Role:
        yield Sample(metrics.NODES, sum(each.role == role for each in running), (role.value,))
    served: dict[str, tuple[int, int]] = {}
    for queue in queues.statuses(running):
        yield Sample(metrics.QUEUE_WAITING, queue.waiting, (queue.name, queue.role.value))
        yield Sample(metrics.QUEUE_OLDEST, queue.oldest, (queue.name, queue.role.value))
        yield Sample(metrics.QUEUE_WORKER_WAIT, queue.worker_wait, (queue.name, queue.role.value))
        if queue.workers or queue.is_unserved:
            # Both sorts of worker may have a queue of this name. Keep the first, since statuses()
            # puts a queue without workers first.
            served.setdefault(queue.name, (len(queue.workers), queue.capacity))
    for name, (count, slots) in served.items():
        yield Sample(metrics.CONSUMERS, count, (name,))
        yield Sample(metrics.SLOTS, slots, (name,))


def late_work() -> Samples:
    """Yield metrics for hanging attempts, late schedules, stranded calls and unknown outcomes."""
    hung = Counter(each.kind for each in hanging.attempts())
    for kind in {*hung, *(kind.name for kind in registry.kinds())}:
        yield Sample(metrics.HANGING, hung[kind], (kind,))
    entries = beat.entries()
    yield Sample(metrics.OVERDUE, len(overdue()) + sum(each.is_overdue for each in entries))
    yield Sample(metrics.BEAT_STOPPED, beat.is_stopped(entries))
    others, running = deployments.foreign(), workers.running_deployments()
    yield Sample(metrics.STRANDED, sum(each.waiting for each in others if each.name not in running))
    yield Sample(metrics.UNKNOWN_OUTCOMES, unknown_outcomes.summary().number)
