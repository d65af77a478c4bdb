"""The invariants of a run, after everything was healed and drained.

Each function yields one line for each violation. Its name is the name of the invariant. The
witnesses are the clients' own logs, the gateway's ledger, and the effects, whose table prevents
nothing.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, field
from datetime import datetime
from fnmatch import fnmatch

from django.conf import settings
from django.db import connection

from inventory.models import OwnedItem, Product
from locks.cache.consistency_audit import audit
from locks.leases.held_leases import held_leases
from locks.models import InvalidationRecord
from operations.formats.choices import OPEN, Category
from operations.models import Attempt, DeadLetter, IdempotencyRecord, Operation
from operations.store.ending.rescue import SHARED
from purchases.models import Purchase, PurchaseState
from tests.failure_lab.background_work import BATCH, TICK
from tests.failure_lab.bad_jobs import CULPRIT
from tests.failure_lab.clients import FlakyClient, Request
from tests.failure_lab.mixed import invariants as mixed
from tests.failure_lab.mixed.witness import Records
from tests.lab.outcome import overlapping_attempts
from tests.lab.scripted.models import Effect
from tests.lab.usage import Series, growth
from tests.lab.waiting import poll

FINAL = frozenset({"done", "failed", "cancelled"})
#: How much may come and go in a run without being a leak. Memory in MB.
MOST_GROWTH = {
    "memory, MB": 30,
    "threads": 3,
    "descriptors": 20,
    "sessions": 20,
    "metric series": 100,
    "disk without the database, MB": 1_000,  # PostgreSQL keeps as much of its log
}
#: The threads of a dispatcher at work. One that stands by starts most of them when it takes over.
DISPATCHER_THREADS = 8
#: A process that was sampled less often has just been started.
LEAST_SAMPLES = 10


@dataclass
class Evidence:
    """What is known about a run.

    :param charges: the gateway's ledger
    :param pieces: the first stock
    :param ended: processes that ended although nobody killed them
    :param faults: name, start and end in seconds
    :param leases_lost: when a lease of other code was taken away before its time, in seconds
    :param unacknowledged: messages that workers still hold
    :param waited: what could start in the calm after the faults, and did not
    :param threads: by worker, how many it has; 0 if it has none
    """

    clients: list[FlakyClient]
    charges: list[dict[str, object]]
    pieces: int
    ended: list[str]
    faults: list[tuple[str, float, float]]
    leases_lost: list[float]
    usage: dict[str, Series]
    unacknowledged: int
    ticks: list[datetime] = field(default_factory=list)
    batches: dict[str, bool] = field(default_factory=dict)
    records: Records = field(default_factory=Records)
    waited: list[str] = field(default_factory=list)
    threads: dict[str, int] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.requests: list[Request] = [
            request for client in self.clients for request in client.requests
        ]
        self.operations = {str(operation.id): operation for operation in Operation.objects.all()}
        self.effects = Counter(
            str(id)
            for id in Effect.objects.exclude(label="reserved").values_list(
                "operation_id", flat=True
            )
        )


def every_request_is_one_operation(run: Evidence) -> Iterator[str]:
    """However often it was sent, and every id that a client was told exists."""
    for request in run.requests:
        if request.refused and not request.ids:
            continue
        if len(request.ids) != 1:
            yield f"{request.key} was told the ids {sorted(request.ids)}"
        elif request.id not in run.operations:
            yield f"{request.key}: operation {request.id} is lost"


def no_operation_without_a_request(run: Evidence) -> Iterator[str]:
    """Nothing was done that no client asked for, or that a client was refused."""
    asked = {(request.key, request.id) for request in run.requests}
    # One copy of a request may be stored while another one is refused. Then its attempt refuses it.
    refused = {(request.key, "failed") for request in run.requests if not request.ids}
    for key, id in IdempotencyRecord.objects.values_list("key", "operation_id"):
        state = run.operations[str(id)].state
        if (key, str(id)) not in asked and (key, state) not in refused:
            yield f"nobody asked for operation {id} with key {key}"


def every_operation_ends(run: Evidence) -> Iterator[str]:
    """No accepted request is lost or stays open."""
    for id, operation in run.operations.items():
        is_culprit = operation.payload.get("label") == CULPRIT
        if operation.state in OPEN or (operation.state == "dead" and not is_culprit):
            yield f"{operation.kind} {id} is {operation.state}: {json.dumps(operation.error)}"


def only_its_own_crash_makes_a_job_dead(run: Evidence) -> Iterator[str]:
    """A job that always kills its process becomes a dead letter. No loss among threads does."""
    for id, operation in run.operations.items():
        if operation.payload.get("label") == CULPRIT and operation.state != "dead":
            yield f"{id} always crashes, and is {operation.state}"
    on_threads = tuple(name for name, threads in run.threads.items() if threads)
    for letter in DeadLetter.objects.filter(category=Category.WORKER_LOST):
        history = Attempt.objects.filter(operation=letter.operation_id)
        last = history.filter(finished_at__lte=letter.created_at).latest("epoch")
        process = last.worker.partition("#")[0]
        others = Attempt.objects.filter(worker__startswith=f"{process}#").exclude(pk=last.pk)
        if process.startswith(on_threads) and (process.endswith(SHARED) or others.exists()):
            yield f"{letter.operation_id} is a dead letter after a loss in the shared {process}"


def every_effect_happens_once(run: Evidence) -> Iterator[str]:
    """Once if the operation is done, and never otherwise."""
    for id, operation in run.operations.items():
        found = run.effects[id]
        is_scripted = operation.kind.startswith(("scripted.", "mixed."))
        has_one = is_scripted and operation.kind != "scripted.workflow"
        if has_one and found != (operation.state == "done"):
            yield f"{operation.kind} {id} is {operation.state} with {found} effects"


def every_step_happens_once(run: Evidence) -> Iterator[str]:
    """A workflow that is done ran each database step once, in order, and has two children."""
    labels = defaultdict(list)
    for id, label in Effect.objects.order_by("id").values_list("operation_id", "label"):
        labels[str(id)].append(label)
    children = Counter(one.payload.get("label") for one in run.operations.values())
    for id, operation in run.operations.items():
        if operation.kind == "scripted.workflow":
            found = labels[id], children[f"child of {id}"]
            whole = ["first", "called", "woken", "last"], 2
            if found != (whole if operation.state == "done" else ([], 0)):
                yield f"{id} is {operation.state} with steps {found[0]} and {found[1]} children"


def every_tick_is_one_operation(run: Evidence) -> Iterator[str]:
    """Each operation of the schedule belongs to another tick, and none comes before its tick."""
    created = sorted(one.created_at for one in run.operations.values() if one.kind == TICK)
    if not len(created) == len(run.ticks) == len(set(run.ticks)):
        yield f"{len(created)} operations for {len(set(run.ticks))} ticks"
    for tick, at in zip(run.ticks, created, strict=False):
        if at < tick:
            yield f"the tick of {tick} fired at {at}"


def a_batch_is_whole_and_never_early(run: Evidence) -> Iterator[str]:
    """A call that returned stored all of it. One that failed stored all or nothing."""
    stored = Counter(one.scope for one in run.operations.values())
    for scope, returned in run.batches.items():
        if stored[scope] != BATCH and (returned or stored[scope]):
            yield f"{scope} has {stored[scope]} of {BATCH} operations"
    for id, one in run.operations.items():
        if one.run_after and one.started_at and one.started_at < one.run_after:
            yield f"{id} started before {one.run_after}"


def customers_are_charged_once(run: Evidence) -> Iterator[str]:
    """Charges that were not refunded belong to the purchases that are done, one to each."""
    paid = Counter(
        str(charge["key"]).partition(":")[0]
        for charge in run.charges
        if charge["status"] == "succeeded"
    )
    done = Counter(
        id
        for id, operation in run.operations.items()
        if operation.kind == "purchases.purchase" and operation.state == "done"
    )
    for id in paid.keys() | done.keys():
        if paid[id] != done[id]:
            yield f"purchase {id}: {paid[id]} charges, done {done[id]} times"


def stock_and_grants_agree(run: Evidence) -> Iterator[str]:
    """To the piece: what was sold, what is left, and what the customers own."""
    bought = Purchase.objects.filter(state=PurchaseState.CONFIRMED)
    sold = sum(bought.values_list("quantity", flat=True))
    product = Product.objects.get(sku="sku-a")
    if (product.available, product.reserved) != (run.pieces - sold, 0):
        yield f"{sold} of {run.pieces} sold; left {product.available}, reserved {product.reserved}"
    granted = Counter(OwnedItem.objects.exclude(operation=None).values_list("operation", flat=True))
    if granted != Counter(bought.values_list("operation", flat=True)):
        yield "the items that customers own are not those that they bought"


def an_end_is_final(run: Evidence) -> Iterator[str]:
    """A client that was told an end is never told anything else."""
    for request in run.requests:
        ends = [state for state in request.readings if state in FINAL]
        after = request.readings[request.readings.index(ends[0]) :] if ends else []
        if len(set(after)) > 1:
            yield f"{request.key} was told {after}"


def clients_get_only_their_own_answers(run: Evidence) -> Iterator[str]:
    """No error 500, no refusal of a valid request, and no data of others."""
    for client in run.clients:
        yield from client.strange[:5]


def one_runs_at_a_time(_run: Evidence) -> Iterator[str]:
    """Attempts on one resource that settled do not overlap."""
    yield from overlapping_attempts()


def first_come_first_served(run: Evidence) -> Iterator[str]:
    """The effects on one resource are in the order of acceptance."""
    order: dict[str, list[int]] = defaultdict(list)
    for id in Effect.objects.order_by("id").values_list("operation_id", flat=True):
        operation = run.operations.get(str(id))
        if operation is not None and operation.kind == "scripted.fifo":
            order[operation.resource].append(operation.seq)
    for resource, made in order.items():
        if made != sorted(made):
            yield f"{resource}: {made}"


def attempts_tell_the_truth(run: Evidence) -> Iterator[str]:
    """An operation that is done has exactly one attempt that says so, and others have none."""
    done = Counter(
        str(id)
        for id in Attempt.objects.filter(outcome="done").values_list("operation_id", flat=True)
    )
    for id, operation in run.operations.items():
        if done[id] != (operation.state == "done"):
            yield f"{operation.kind} {id} is {operation.state}; {done[id]} attempts say done"


def cached_values_are_right(_run: Evidence) -> Iterator[str]:
    """Every value in the cache equals its source."""
    for entry, count in audit(sample=1_000).mismatched.items():
        yield f"{count} cached values of {entry} are wrong"


def nothing_is_left_over(run: Evidence) -> Iterator[str]:
    """No lease, no invalidation, no message at a worker, and no transaction that was left open."""
    if run.unacknowledged:
        yield f"{run.unacknowledged} messages are not acknowledged"
    # An attempt ends before it releases its lease, and that of a killed process must expire.
    poll(lambda: not held_leases(), 30, every=0.2)
    for lease in held_leases():
        yield f"{lease.owner} still holds {lease.key}"
    if late := InvalidationRecord.objects.count():
        yield f"{late} invalidations are pending"
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT count(*) FROM pg_stat_activity WHERE state LIKE 'idle in transaction%' "
            "AND state_change < now() - interval '3 seconds'"
        )
        ((idle,),) = cursor.fetchall()
    if idle:
        yield f"{idle} transactions were left open"


def a_lease_is_not_taken_away(run: Evidence) -> Iterator[str]:
    """While the lease server keeps its data, a lease lasts until its holder releases it."""
    losses = [(start, end) for name, start, end in run.faults if name.startswith("leases_")]
    for at in run.leases_lost:
        if not any(start <= at <= end + 2 for start, end in losses):
            yield f"a lease was taken away from its holder after {at:.1f} s"


def nothing_grows(run: Evidence) -> Iterator[str]:
    """What processes use that live on, database sessions, metrics, and the disk."""
    for name, samples in run.usage.items():
        least = DISPATCHER_THREADS if fnmatch(name, "dispatcher-* threads") else 0
        if fnmatch(name, "api-* child threads"):
            least = 1 + settings.SEKALI_API_THREADS  # gunicorn starts a thread when it is needed
        series = [(at, max(value, least)) for at, value in samples]
        allowed = next((most for what, most in MOST_GROWTH.items() if name.endswith(what)), None)
        if allowed and name.startswith("api") and name.endswith("descriptors"):
            allowed += len(run.clients)  # each keeps a connection
        if allowed and name.endswith(("child threads", "child descriptors")):
            allowed += run.threads.get(name.split()[0], 0)  # a thread starts when it is needed
        if allowed is not None and len(series) >= LEAST_SAMPLES and growth(series) > allowed:
            yield f"{name} grew by {growth(series):.0f}, to {series[-1][1]:.0f}"


def no_process_ends_by_itself(run: Evidence) -> Iterator[str]:
    """Whatever happens to the servers and to its children."""
    yield from run.ended


INVARIANTS: list[Callable[[Evidence], Iterable[str]]] = [
    every_request_is_one_operation,
    no_operation_without_a_request,
    every_operation_ends,
    only_its_own_crash_makes_a_job_dead,
    every_effect_happens_once,
    every_step_happens_once,
    every_tick_is_one_operation,
    a_batch_is_whole_and_never_early,
    customers_are_charged_once,
    stock_and_grants_agree,
    an_end_is_final,
    clients_get_only_their_own_answers,
    one_runs_at_a_time,
    first_come_first_served,
    attempts_tell_the_truth,
    cached_values_are_right,
    nothing_is_left_over,
    no_process_ends_by_itself,
    a_lease_is_not_taken_away,
    nothing_grows,
    *mixed.INVARIANTS,
]


def violations(run: Evidence, only: Collection[str] = ()) -> dict[str, list[str]]:
    """The violations by invariant; empty if all hold."""
    asked = [one for one in INVARIANTS if not only or one.__name__ in only]
    found = {invariant.__name__: list(invariant(run)) for invariant in asked}
    return {name: lines for name, lines in found.items() if lines}
