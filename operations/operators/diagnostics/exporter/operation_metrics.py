"""Metrics of calls, attempts and dead letters, from PostgreSQL."""

from collections import defaultdict
from collections.abc import Iterator

from operations.definitions import registry
from operations.dependencies import registered
from operations.formats.choices import Category, Outcome
from operations.observability import metrics
from operations.observability.metrics import Metric
from operations.operators.bulk_actions import unfinished_runs
from operations.operators.diagnostics.exporter.sample import Distribution, Sample, Samples
from operations.operators.diagnostics.figures import held_values, kind_status
from operations.store.controls.backlog import Group, Snapshot
from operations.store.controls.backlog import count as count_backlog
from operations.store.database import fetch_all
from operations.store.ending import dependency_names
from operations.store.housekeeping import ledger_totals
from sekali.database import fetch_tuples

#: The most batches of attempts that one scrape adds to the totals. Each takes about 0.2 s.
BATCHES = 10

# Counts the oldest 100,000 open dead letters, so that the greatest age is right. As in
# ``ledger_totals``, an unroutable message without a call gets an empty ``kind``.
_LETTERS = """
SELECT CASE WHEN operation_id IS NULL AND category = 'unroutable' THEN '' ELSE kind END AS kind,
    category, count(*), extract(epoch FROM statement_timestamp() - min(created_at))::float8
FROM (
    SELECT kind, category, created_at, operation_id FROM operations_deadletter
    WHERE state = 'open' ORDER BY id LIMIT 100000
) AS letter GROUP BY 1, 2
"""
# Selects the seconds since a dispatcher last reached the broker. If none ever has, count from the
# first migration, because a missing value would trigger no alert.
_DISPATCHER = """
SELECT extract(epoch FROM statement_timestamp() - COALESCE(
    (SELECT max(confirmed_at) FROM operations_brokermark),
    (SELECT min(applied) FROM django_migrations)))::float8 AS silent
"""


def backlog() -> Samples:
    """Yield each task's backlog, running calls and controls.

    Also yield the seconds since a dispatcher last reached the broker.
    """
    with Snapshot().shared():
        known, groups = kind_status.list_kinds(), count_backlog()
    yield from _unknown_kinds(groups, {kind.kind for kind in known})
    for kind in known:
        labels = (kind.kind,)
        yield Sample(metrics.PENDING, kind.pending, labels)
        declared = registry.find(kind.kind)  # None if only the workers import the task
        # Report no ready calls while a batch is still filling, so that those calls neither trigger
        # an alert nor scale up the workers.
        batch_wait = declared.batch_wait if declared else 0
        yield Sample(metrics.READY, 0 if 0 < kind.oldest < batch_wait else kind.ready, labels)
        yield Sample(metrics.STARTABLE, kind.startable, labels)
        for reason, number in kind.held.items():
            yield Sample(metrics.HELD, number, (kind.kind, reason))
        for dependency in declared.dependencies if declared else ():
            yield Sample(metrics.KIND_DEPENDENCY, 1, (kind.kind, dependency))
        yield Sample(metrics.BLOCKED, kind.blocked, labels)
        yield Sample(metrics.RUNNING, kind.running, labels)
        yield Sample(metrics.OLDEST, max(0, kind.oldest - batch_wait), labels)
        yield Sample(metrics.WORKER_WAIT, kind.worker_wait, labels)
        yield Sample(metrics.ACCEPTING, kind.accepting and not kind.shedding, labels)
        yield Sample(metrics.PAUSED, kind.paused, labels)
        yield Sample(metrics.LIMITED, bool(kind.rate or kind.max_running), labels)
    for each in registered(sorted(dependency_names.declared())):
        yield Sample(
            metrics.HELD_VALUES,
            held_values.count(each.name) if each._declared_per else 0,
            (each.name,),
        )
    silent = fetch_all(_DISPATCHER, {})[0]["silent"]
    yield Sample(metrics.DISPATCHER_SILENT, max(0.0, silent))


def _unknown_kinds(groups: list[Group], known: set[str]) -> Samples:
    """Yield the backlog of tasks and operations that this code lacks, such as removed ones."""
    by_kind = defaultdict(list)
    for group in groups:
        if group.kind not in known and group.reason != "deployment":
            by_kind[group.kind].append(group)
    for kind, of_kind in by_kind.items():
        yield Sample(metrics.PENDING, sum(group.number for group in of_kind), (kind,))
        yield Sample(metrics.OLDEST, max(group.oldest for group in of_kind), (kind,))
        # Report zero to autoscalers, because more workers would not start such a call.
        for metric in (metrics.READY, metrics.STARTABLE, metrics.WORKER_WAIT):
            yield Sample(metric, 0, (kind,))


def attempts() -> Samples:
    """Yield the totals of all attempts that ever ended, including pruned ones.

    :raises NotCountedYet: the exporter is new, and needs some more scrapes
    """
    ledger_totals.update(BATCHES)
    totals = ledger_totals.totals()
    for name, labels in _watched():
        totals[name].setdefault(labels, 0)
    ended: defaultdict[tuple[str, ...], float] = defaultdict(float)
    for (*others, dependency), value in totals["attempts"].items():
        # Export a dependency label only if it is a name. A stored label may be an error's message.
        ended[*others, dependency_names.name_in(dependency)] += value
    for labels, value in ended.items():
        yield Sample(metrics.ATTEMPTS, value, labels)
    for labels, value in totals["dead_letters"].items():
        yield Sample(metrics.DEAD_LETTERS, value, labels)
    yield from _histograms(metrics.RUN_SECONDS, totals["run_bucket"], totals["run_seconds"])
    yield from _histograms(metrics.WAIT_SECONDS, totals["wait_bucket"], totals["wait_seconds"])


def _watched() -> Iterator[tuple[str, tuple[str, ...]]]:
    """Yield the name and labels of each total that must be exported even while it is zero.

    Alerts use ``rate()`` and ``increase()``, which miss the events with which a counter first
    appears.
    """
    yield "dead_letters", ("", Category.UNROUTABLE)
    for kind in registry.kinds():
        yield "run_bucket", (kind.name, "inf")
        yield "wait_bucket", (kind.name, "inf")
        for category in Category.values:
            yield "dead_letters", (kind.name, category)
        yield "attempts", (kind.name, Outcome.DONE, "", "")
        for category in (Category.WORKER_LOST, Category.TIMEOUT):
            yield "attempts", (kind.name, Outcome.LOST, category, "")
        yield "attempts", (kind.name, Outcome.RETRY, Category.DEPENDENCY, "")
        for dependency in kind.dependencies:
            for category in (Category.DEPENDENCY, Category.TIMEOUT):
                yield "attempts", (kind.name, Outcome.RETRY, category, dependency)


def _histograms(
    metric: Metric, buckets: dict[tuple[str, ...], float], seconds: dict[tuple[str, ...], float]
) -> Iterator[Sample]:
    by_kind: defaultdict[str, dict[float, float]] = defaultdict(
        lambda: dict.fromkeys((*ledger_totals.BOUNDS, float("inf")), 0.0)
    )
    for (kind, bound), count in buckets.items():
        # Stored totals may have other bounds. Round up to the next current one.
        upper = next(known for known in by_kind[kind] if float(bound) <= known)
        by_kind[kind][upper] += count
    for kind, counts in by_kind.items():
        yield Sample(metric, Distribution(counts, seconds[kind,]), (kind,))


def dead_letters() -> Samples:
    """Yield the metrics of open dead letters and of unfinished bulk actions."""
    for action_and_state, count in unfinished_runs.count_runs().items():
        yield Sample(metrics.RUNS, count, action_and_state)
    for state, count in unfinished_runs.count_letters().items():
        yield Sample(metrics.RUN_LETTERS, count, (state,))
    rows = fetch_tuples(_LETTERS)
    found = {(kind, category): (count, age) for kind, category, count, age in rows}
    for kind in registry.kinds():
        for category in Category.values:
            found.setdefault((kind.name, category), (0, 0.0))
    for labels, (count, _) in found.items():
        yield Sample(metrics.DEAD_LETTERS_OPEN, count, labels)
    yield Sample(metrics.DEAD_LETTERS_OLDEST, max((age for _, age in found.values()), default=0.0))
