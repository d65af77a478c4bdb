"""One run of the failure lab."""

import math
import random
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from statistics import quantiles

from django.db import connection
from django.db.models import QuerySet
from django.test import override_settings

from config.celery_defaults import VISIBILITY_TIMEOUT
from locks.models import InvalidationRecord
from operations.calling import schedules
from operations.formats.choices import OPEN
from operations.models import Attempt, DeadLetter, Operation
from operations.operators.dead_letters import review
from tests.failure_lab import background_work, checker
from tests.failure_lab.bad_jobs import CONNECTIONS, CULPRIT, BadJobs
from tests.failure_lab.clients import Habits
from tests.failure_lab.disturbances import Disturbances
from tests.failure_lab.faults import Faults, heal
from tests.failure_lab.load import Load
from tests.failure_lab.mixed import callers, calm, kinds, witness
from tests.lab import restarting
from tests.lab.accepting import operator
from tests.lab.crash import Crash
from tests.lab.processes import Stack, sekali_worker
from tests.lab.proxy import Proxy
from tests.lab.rabbitmq import RabbitServer
from tests.lab.services import ValkeyServer
from tests.lab.shifted_clock import ShiftedClock
from tests.lab.usage import Series, Usage
from tests.lab.waiting import wait_until
from tests.lab.wires import wires_of
from tests.purchases.market import Market
from tests.sandbox.controls import SandboxControls

PIECES = 1_000_000


@dataclass(frozen=True)
class Plan:
    """What happens in a run.

    :param seed: decides what the clients do and which faults come in which order
    :param seconds: the least duration of the faults
    :param operations: the faults also go on until there were so many. Those that the clients do not
        request are stored by statements, so that the workers always have work
    :param until: the faults also go on until this is true of the load and the sandbox
    :param limit: the faults end after so many seconds in any case
    :param children: those of each worker without threads
    :param threads: those of each of the two workers; 0: it has none. With threads, there
        are also the faults of ``bad_jobs``
    :param only: names of the faults; empty: all
    :param first: names of faults that come before all others, however short the run is
    :param mixed: whether the mixed work runs. It has a kind that shares resources, so that every
        claim on a resource takes a lock. A run without it covers the claim that takes none
    :param calm: the longest pause between two faults, in seconds
    :param spared: so many processes of each type are never killed, to see whether they leak
    :param sampled_every: seconds between two looks at what processes and servers use
    :param exporter: whether one runs, so that its series are counted
    :param bad_network: whether one API and one worker connect through proxies, which the faults
        of the network need
    :param drain_limit: after so many seconds without progress, what has not ended never will
    :param invariants: the names of those to check; empty: all
    """

    seed: int
    seconds: float
    operations: int = 0
    until: Callable[[Load, SandboxControls], object] = lambda *_: True
    limit: float = math.inf
    clients: int = 10
    children: int = 2
    threads: tuple[int, int] = (0, 0)
    habits: Habits = field(default_factory=Habits)
    only: tuple[str, ...] = ()
    first: tuple[str, ...] = ()
    mixed: bool = False
    calm: float = 1.0
    spared: int = 0
    sampled_every: float = 2.0
    exporter: bool = True
    bad_network: bool = True
    drain_limit: float = 120.0
    invariants: tuple[str, ...] = ()

    def chance(self, purpose: str) -> random.Random:
        return random.Random(f"{self.seed}:{purpose}")


@dataclass
class Result:
    """What happened, and what the checker found. Times are seconds since the start.

    :param faults: name, start and end
    :param answers: for each second with an answer: how many there were, and the time that 95 % of
        them took at most
    :param phases: when the faults, the drain, the calm and the check had ended
    :param kinds: the operations by kind and state
    """

    seed: int
    broker: str
    seconds: float
    faults: list[tuple[str, float, float]] = field(default_factory=list)
    answers: list[tuple[int, int, float]] = field(default_factory=list)
    operations: dict[str, int] = field(default_factory=dict)
    kinds: dict[str, int] = field(default_factory=dict)
    phases: dict[str, float] = field(default_factory=dict)
    attempts: int = 0
    sent: int = 0
    drained_after: float = 0.0
    usage: dict[str, Series] = field(default_factory=dict)
    violations: dict[str, list[str]] = field(default_factory=dict)


def run(stack: Stack, broker: ValkeyServer | RabbitServer, plan: Plan) -> Result:
    """Put load and faults on a new platform, heal it, drain it and check the invariants."""
    name = "rabbitmq" if isinstance(broker, RabbitServer) else "redis"
    result = Result(plan.seed, name, plan.seconds)
    with ExitStack() as opened:
        crash = Crash(stack)
        wires = _start(stack, plan, opened)
        metrics_url = stack.add_exporter() if plan.exporter else ""
        usage = opened.enter_context(Usage(stack, metrics_url, every=plan.sampled_every))
        sandbox = SandboxControls(stack.sandbox_url)
        opened.callback(sandbox.close)
        market = Market.opened(sandbox, PIECES)
        load = Load(
            stack.api_urls,
            seed=plan.seed,
            clients=plan.clients,
            habits=plan.habits,
            waves=plan.operations > 0,
            mixed=plan.mixed,
        )
        opened.callback(load.close)
        clock = ShiftedClock(stack.directory / "clock")
        faults = Faults(stack, broker, crash, plan.chance("faults"), clock, plan.spared)
        nemeses = [faults, Disturbances(broker, sandbox, wires, plan.chance("disturbances"))]
        if any(plan.threads):
            children = plan.children * plan.threads.count(0)
            nemeses.append(BadJobs(children, plan.chance("jobs")))
        load.start()
        _wait_for_work(load, plan)
        began = time.monotonic()

        def has_ended(phase: str) -> None:
            result.phases[phase] = round(time.monotonic() - began, 1)

        def goes_on() -> bool:
            seconds = time.monotonic() - began
            return seconds < plan.seconds or (
                seconds < plan.limit
                and (load.count() < plan.operations or not plan.until(load, sandbox))
            )

        try:
            with ThreadPoolExecutor() as pool:
                for done in [
                    pool.submit(_torment, nemesis, plan, goes_on, result.faults, began)
                    for nemesis in nemeses
                ]:
                    done.result()
        finally:
            sandbox.faults()
            for wire in wires.values():
                wire.heal()
            heal(faults)
        has_ended("faults")
        load.end()
        connection.close()  # PostgreSQL may have been killed
        _end_schedules()
        drain(plan.drain_limit)
        has_ended("drain")
        result.drained_after = round(result.phases["drain"] - result.phases["faults"], 1)
        result.usage = usage.series()
        waited = _in_the_calm(plan)
        has_ended("calm")
        evidence = checker.Evidence(
            clients=load.clients,
            charges=sandbox.charges(),
            pieces=market.pieces,
            ended=faults.ended,
            faults=result.faults,
            leases_lost=[at - began for holder in load.holders for at in holder.taken_away],
            usage=result.usage,
            ticks=background_work.served_ticks(),
            batches=load.bulk.batches,
            unacknowledged=0 if plan.invariants else _unacknowledged(broker),
            records=witness.read() if plan.mixed else witness.Records(),
            waited=waited,
            threads=dict(zip((one.name for one in stack.workers), plan.threads, strict=True)),
        )
        _count(result, evidence, began)
        result.violations = checker.violations(evidence, plan.invariants)
        has_ended("check")
    return result


def _in_the_calm(plan: Plan) -> list[str]:
    if not plan.mixed or _unfinished().exists():  # which is a violation already
        return []
    waited = calm.needless_waits()
    drain(plan.drain_limit)
    return waited


def _end_schedules() -> None:
    wait_until(background_work.served_ticks, message="the schedule never fired")
    schedules.pause(background_work.TICK)
    callers.delete_schedules()


def _wait_for_work(load: Load, plan: Plan) -> None:
    """An earlier fault would meet none. On a slow machine it may be the only one."""
    wait_until(lambda: load.count() >= plan.clients, message="no work")
    if plan.mixed:  # a wipe could only give room to a rate that is used up
        most, _ = kinds.RATES[kinds.SCARCE]
        # Not the operations: on a busy machine one may lose its claim, and use two of the starts.
        starts = Attempt.objects.filter(kind=kinds.SCARCE, operation__payload__on="a")
        wait_until(lambda: starts.count() >= most, message="no mixed work")
        wait_until(Operation.objects.filter(kind=kinds.SCHEDULED).exists, message="no stored tick")


def _start(stack: Stack, plan: Plan, opened: ExitStack) -> dict[str, Proxy]:
    """Start two processes of each type.

    Those that are spared come first and have no crash points.
    """
    wires = wires_of(stack, opened) if plan.bad_network else {}
    badly = {name: wire.url for name, wire in wires.items()}
    safely = {"CRASH_DIR": ""} if plan.spared else {}
    # Behind the proxies, the servers have other addresses, which would give another name.
    stack.env["SEKALI_DEPLOYMENT"] = "failure-lab"
    opened.enter_context(override_settings(SEKALI_DEPLOYMENT="failure-lab"))
    background_work.add_schedule(stack)
    if plan.mixed:
        stack.env["EXTRA_APPS"] += ",tests.failure_lab.mixed"
        witness.install()
        callers.schedule_the_unique_kind()
    stack.env["SEKALI_RATE_LIMIT"] = "1000000"
    for env, threads in zip((badly | safely, {}), plan.threads, strict=True):
        if threads:
            _add_worker_with_threads(stack, env, threads)
        else:
            stack.add_celery_worker(f"--concurrency={plan.children}", env=env, wait=False)
    stack.add_api(env=badly | safely, wait=False)
    stack.add_dispatcher(env=safely, wait=False)
    stack.start(apis=2, workers=2, dispatchers=2)
    for process in (*stack.workers, stack.apis[0]):
        process.wait_ready()
    return wires


def _add_worker_with_threads(stack: Stack, env: dict[str, str], threads: int) -> None:
    """A crash ends such a worker, so it runs under a supervisor."""
    command = sekali_worker(stack.env | env, f"worker-{len(stack.workers) + 1}")
    sizes = ("--concurrency=1", f"--threads={threads}", f"--connections={CONNECTIONS}")
    supervisor = (sys.executable, "-P", restarting.__file__)
    command = replace(command, argv=[*supervisor, *command.argv, *sizes, "--no-dispatcher"])
    worker = stack.process(command, lambda started: "ready." in started.output())
    stack.workers.append(worker.start(wait=False))


def _torment(
    nemesis: Faults | Disturbances | BadJobs,
    plan: Plan,
    goes_on: Callable[[], bool],
    happened: list[tuple[str, float, float]],
    began: float,
) -> None:
    """One fault after the other, each type once before any comes again."""
    faults: dict[str, Callable[[], None]] = {
        name: getattr(nemesis, name)
        for name, method in vars(type(nemesis)).items()
        if not name.startswith("_") and callable(method) and (not plan.only or name in plan.only)
    }
    deck = [name for name in reversed(plan.first) if name in faults]
    owed = len(deck)

    def now() -> float:
        return round(time.monotonic() - began, 2)

    try:
        while faults and (owed > 0 or goes_on()):
            owed -= 1
            deck = deck or nemesis.random.sample(sorted(faults), len(faults))
            name, start = deck.pop(), now()
            faults[name]()
            happened.append((name, start, now()))
            time.sleep(nemesis.random.uniform(0, plan.calm))
    finally:
        connection.close()


def drain(limit: float) -> None:
    """Wait until nothing is left to be done, or nothing happens for ``limit`` seconds.

    Replay what is dead, as an operator would, unless it always crashes.
    """
    left, since = (-1, -1), 0.0
    while left != (0, 0):
        for letter in DeadLetter.objects.filter(state="open", operation__in=_unfinished()):
            review.replay(letter, by=operator())
        unfinished = _unfinished().count()
        # Each failed attempt leaves a record of its invalidations, which is no progress.
        now = unfinished, 0 if unfinished else InvalidationRecord.objects.count()
        if now != left:
            left, since = now, time.monotonic()
        elif time.monotonic() > since + limit:
            return
        time.sleep(0.5)


def _unfinished() -> QuerySet[Operation]:
    unfinished = Operation.objects.filter(state__in=[*OPEN, "dead"])
    return unfinished.exclude(state="dead", payload__contains={"label": CULPRIT})


def _unacknowledged(broker: ValkeyServer | RabbitServer) -> int:
    """Messages that workers hold. Redis takes those of a dead worker back after a time-out."""
    limit = time.monotonic() + VISIBILITY_TIMEOUT + 10
    while (count := broker.unacknowledged()) and time.monotonic() < limit:
        time.sleep(1)
    return count


def _count(result: Result, evidence: checker.Evidence, began: float) -> None:
    by_second: dict[int, list[float]] = defaultdict(list)
    for client in evidence.clients:
        for at, took in client.answers:
            if at >= began:
                by_second[int(at - began)].append(took)
    result.answers = [
        (second, len(times), round(quantiles([*times, times[0]], n=20)[-1], 3))
        for second, times in sorted(by_second.items())
    ]
    result.sent = sum(request.sent for request in evidence.requests)
    result.operations = dict(Counter(found.state for found in evidence.operations.values()))
    result.attempts = sum(found.attempts for found in evidence.operations.values())
    ended = (f"{one.kind} {one.state}" for one in evidence.operations.values())
    result.kinds = dict(sorted(Counter(ended).items()))
