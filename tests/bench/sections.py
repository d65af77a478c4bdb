"""What is measured, and the goals.

A section takes a function that makes a side, and the command's options. It returns its cases by
name, and the comparisons between them. Cases that are compared stand next to each other, because
the speed of a shared machine changes within seconds.
"""

import time
from collections.abc import Callable
from dataclasses import replace
from functools import cache, partial
from operator import methodcaller
from statistics import quantiles
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from tests.bench import footprint, large_tables, providers
from tests.bench.load import Request, send, send_orders
from tests.bench.report import BUFFERS, CLAIMS, CPU, RATE, ROWS, STATEMENTS, Comparison
from tests.bench.rounds import Case
from tests.bench.shop import BATCH, BUSY_KINDS, GROUP, QUEUES, STARTS_PER_SECOND
from tests.bench.side import CELERY, EVERY_CALL_WAKES, ORDERS, PEERS, WORKERS, per_job
from tests.lab.waiting import poll

_IN_POSTGRES = {"Procrastinate": "procrastinate", "django-tasks-db": "django_tasks", "DBOS": "dbos"}
_EVENTS = {"BENCH_EVENTS": "1"}
#: Django's connection pool, of this size in each process.
_POOL = {"BENCH_POOL": "10"}
#: The defaults of Django and Celery, with which each request and each task connects anew.
_AS_INSTALLED = {"BENCH_AS_INSTALLED": "1"}
_RESPONSES = "operations_storedresponse"
#: The orders a second that each side sustains. The earlier commit must get the same load.
_capacities = {}
_main = partial(Comparison, is_main=True)


def _size(options, number):
    return round(number * options.scale)


def _drain(options, job, count):
    return methodcaller("drain", job, _size(options, count))


def _threads(options, threads=50):
    connections = f"--connections {options.connections}" if options.connections else ""
    return [f"django sekali_worker -c 2 --threads {threads} {connections}"]


def _durable(side, **env):
    return side("sekali", workers=WORKERS["celery"], BENCH_JOBS="celery", **env)


def baselines(side, options):
    """A durable task has the settings of the Celery with which it is compared."""
    many, few = _drain(options, "purchase", 1000), _drain(options, "purchase", 500)
    installed, tuned = "Celery as installed", "Tuned Celery"
    history = "Celery with django-celery-results"
    with_results = side("celery", prepare=methodcaller("call", "migrate"), BENCH_RESULTS="1")
    cases = {
        "Durable purchases, as installed": Case(_durable(side, **_AS_INSTALLED), few),
        installed: Case(side("celery", **_AS_INSTALLED), few),
        "Purchases": Case(side("sekali"), many),
        history: Case(with_results, many),
        tuned: Case(side("celery"), many),
        "Durable purchases, tuned": Case(_durable(side), many),
    }
    return cases, [
        _main("Purchases", installed, 2.5),
        _main("Purchases", history, 1.4),
        _main("Purchases", tuned, 1),
        _main("Durable purchases, as installed", installed, 1.5),
        _main("Durable purchases, as installed", installed, 0.65, unit=CPU),
        _main("Durable purchases, as installed", installed, 0.3, unit=f"{CPU} (PostgreSQL)"),
        _main("Durable purchases, tuned", tuned, 1),
        Comparison("Durable purchases, tuned", history),
    ]


def task_endpoint(side, options):
    """From the first POST until the last result is stored, while API and worker run together."""
    count, warm_up = _size(options, 600), _size(options, 100)

    def measure(results, side):
        url = side.url + ORDERS

        def complete(number):
            jobs, stored = side.wait_for_jobs(0)[1], side.count(results)
            began = send_orders(url, side.customers, number, 1e9)[0]
            side.wait_for_jobs(jobs + number)
            side.wait_for_rows(results, stored + number)
            return time.time() - began

        side.empty_broker()
        if side.tool == "sekali":
            # The calls that warmed up the API were cancelled, where the peer's were only dropped.
            # The worker would report each as revoked while it is measured.
            side.db.execute(
                "UPDATE operations_operation SET announced = true WHERE state = 'cancelled'"
            )
        with side.workers():
            complete(warm_up)
            before = side.cpu()
            seconds = complete(count)
            return {RATE: count / seconds, **per_job(side.cpu() - before, count)}

    def case(tool, module, results, **more):
        workers = [line.replace("tools.celery", f"tools.{module}") for line in WORKERS["celery"]]
        return Case(
            side(tool, workers=workers, BENCH_JOBS=module, **more), partial(measure, results)
        )

    ours = partial(case, "sekali", "task_endpoint", "operations_operation WHERE state = 'done'")
    by_hand = partial(
        case,
        "celery",
        "hand_built",
        "django_celery_results_taskresult WHERE status = 'SUCCESS'",
        prepare=methodcaller("call", "migrate"),
        BENCH_RESULTS="1",
    )
    installed = {
        "Task endpoint, as installed": ours(**_AS_INSTALLED),
        "Built by hand, as installed": by_hand(**_AS_INSTALLED),
    }
    tuned = {"Task endpoint, tuned": ours(), "Built by hand, tuned": by_hand()}
    return installed | tuned, [_main(*installed, 1.5), _main(*tuned)]


def _with_keys(side, stored=0, **env):
    def prepare(side):
        side.call("migrate")
        large_tables.stored_responses(stored, side)

    return _durable(partial(side, prepare=prepare), BENCH_KEYS="1", PYTHONPATH=PEERS, **env)


def _posts(side, options, path, keys_in):
    return Case(side, methodcaller("cost_of_posts", path, options.seconds, keys_in))


def idempotent(side, options):
    """The same processes serve a view with each package, and its task is always durable."""
    shared, many = _with_keys(side), _size(options, 1_000_000)
    peers = {
        "drf-idempotency": "drf_idempotency_idempotencyrecord",
        "drf-idempotencykey": "drf_idempotencykey_idempotencykey",
    }
    cases, comparisons = {}, []
    for view, title in {"row": "A row", "task": "A row and a task"}.items():
        unkeyed, keyed = f"{title}, without a key", f"{title}, `@idempotent`"
        for peer, table in peers.items():
            cases[name := f"{title}, {peer}"] = _posts(shared, options, f"/{view}/{peer}", table)
            comparisons += [_main(keyed, name, 0.95, unit=CPU), Comparison(name, unkeyed, unit=CPU)]
        cases[unkeyed] = _posts(shared, options, f"/{view}/sekali", None)
        cases[keyed] = _posts(shared, options, f"/{view}/sekali", _RESPONSES)
        comparisons.append(_main(keyed, unkeyed, 1.15, unit=CPU))
    large = f"The same beside {many:,} stored responses"
    cases[large] = _posts(_with_keys(side, many), options, "/task/sekali", _RESPONSES)
    return cases, [*comparisons, Comparison(large, keyed, 1, unit=CPU)]


def forms(side, options):
    """Each form has a session and a CSRF check, and a redirect has a message. Tasks are durable."""
    shared = _durable(partial(side, prepare=methodcaller("call", "migrate")), BENCH_FORMS="1")
    cases, comparisons = {}, []
    titles = {
        "row": "A form with a row",
        "task": "A form with a row and a task",
        "page": "A form with a row and a page of 50 KB",
    }
    for view, title in titles.items():
        plain, keyed = f"{title}, unprotected", f"{title}, `@idempotent`"
        for name, path, keys_in in ((plain, "plain", None), (keyed, "sekali", _RESPONSES)):
            measure = methodcaller("cost_of_forms", f"/{view}/{path}", options.seconds, keys_in)
            cases[name] = Case(shared, measure)
        if view == "page":
            comparisons.append(Comparison(keyed, plain, unit=CPU))
        else:
            comparisons.append(_main(keyed, plain, 1, unit=CPU))
    return cases, comparisons


def sessions(side, options):
    sides = {
        "`CONN_MAX_AGE`": _with_keys(side, BENCH_MAX_AGE="1"),
        "a new session": _with_keys(side, **_AS_INSTALLED),
        "Django's pool": _with_keys(side, **_POOL),
    }
    requests = {
        "A view with `delay()`": ("/task/sekali", None),
        "An `@idempotent` view": ("/task/sekali", _RESPONSES),
        "A task's endpoint": ("/endpoint", "operations_idempotencyrecord"),
    }
    cases, comparisons = {}, []
    for title, request in requests.items():
        kept, new, pooled = ways = {
            f"{title}, {way}": _posts(one, options, *request) for way, one in sides.items()
        }
        cases |= ways
        comparisons += [Comparison(name, new, unit=CPU) for name in (kept, pooled)]
    return cases, comparisons


def callers(side, options):
    def view(side):
        return side.serve(side.new_orders("/api/v1/call"), options.seconds)

    group = methodcaller("enqueue", options.seconds, loop="keep_sending_groups")
    views = {
        "View with a durable `delay()`, new connection": Case(
            _durable(side, **_AS_INSTALLED), view
        ),
        "View with a plain `delay()`": Case(side("celery", **_AS_INSTALLED), view),
    }
    groups = {
        f"Durable `group()` of {GROUP}": Case(_durable(side), group),
        f"Plain `group()` of {GROUP}": Case(side("celery"), group),
    }
    return views | groups, [_main(*views, 1.2, unit=CPU), _main(*groups, 1.0, unit=CPU)]


def loops(side, options):
    """One transaction calls a task for each row, while each round trip takes 2 ms longer."""
    count, ours, plain = _size(options, 1000), _durable(side), side("celery")
    cases, comparisons = {}, []
    for method, goal in {"delay": 0.8, "delay_on_commit": 4}.items():
        loop = methodcaller("distant_loop", method, count)
        pair = {
            f"Loop of durable `{method}()`": Case(ours, loop),
            f"Loop of plain `{method}()`": Case(plain, loop),
        }
        cases |= pair
        comparisons.append(_main(*pair, goal))
    return cases, comparisons


def processes(side, options):
    jobs = methodcaller("drain_counting_claims", "noop", _size(options, 3000))
    few, many = cases = {
        f"{count} processes": Case(
            side("sekali", workers=[f"django sekali_worker -c {count}"]), jobs, 2
        )
        for count in (4, 32)
    }
    return cases, [
        _main(few, None, unit=CLAIMS),
        _main(many, None, 1.0, unit=CLAIMS),
        _main(many, few),
    ]


def batches(side, options):
    """Each job stores one row. Only the workers are measured, and not the enqueueing."""

    def case(tool, count, fill, **env):
        return Case(side(tool, **env), methodcaller("drain", "record", _size(options, count), fill))

    ours = f"Batches of {BATCH}"
    cases = {
        "Tuned Celery": case("celery", 1500, "enqueue"),
        "celery-batches": case("celery", 4000, "enqueue", BENCH_BATCHES="1"),
        ours: case("sekali", 30_000, "send_all", BENCH_BATCHES="1"),
        "PgQueuer": case("pgqueuer", 15_000, "send_all"),
    }
    return cases, [
        _main(ours, "Tuned Celery", 25),
        _main(ours, "celery-batches", 8),
        _main(ours, "PgQueuer", 5),
    ]


def waiting(side, options):
    """Each tool runs 100 jobs at once. The ideal is 200 jobs a second."""
    calls = methodcaller("drain_calls", _size(options, 1000), 0.5)

    def celery(pool):
        lines = [f"{CELERY} --pool {pool} --concurrency 50 --hostname {n}@%h" for n in "ab"]
        return side("celery", workers=lines, **_POOL)

    dramatiq = ["dramatiq --processes 2 --threads 50 django_dramatiq.setup"]
    procrastinate = ["django procrastinate worker --concurrency 50"] * 2
    others = {
        "Celery on gevent": celery("gevent"),
        "Dramatiq": side("dramatiq", workers=dramatiq, **_POOL),
        "Procrastinate, async": side("procrastinate", workers=procrastinate),
    }
    ours, threads, dbos = "100 in flight, three steps", "Celery on threads", "DBOS, three steps"
    stepless = "100 in flight, without steps"
    plain_calls = methodcaller("drain_calls", _size(options, 1000), 0.5, "stepless")
    cases = {
        stepless: Case(side("sekali", workers=_threads(options)), plain_calls),
        threads: Case(celery("threads"), calls),
        ours: Case(side("sekali", workers=_threads(options)), calls),
        dbos: Case(side("dbos", workers=["tests.bench.shop work"] * 2, **_POOL), calls, 1),
        **{name: Case(one, calls, 1) for name, one in others.items()},
    }
    return cases, [
        _main(stepless, threads, 1.0, unit=CPU),
        _main(ours, threads, 1.4, unit=CPU),
        Comparison(ours, threads, 1.0),
        Comparison(ours, threads, 0.65, unit="MiB"),
        Comparison(ours, None, 12, unit="connections"),
        Comparison(stepless, threads),
        Comparison(ours, dbos, 1.5),
        *(Comparison(ours, name) for name in others),
    ]


def async_tasks(side, options):
    """One worker runs 100 tasks at once, and each awaits a request of half a second."""

    def case(tool, job):
        one = side(
            tool, workers=[f"{CELERY} --pool threads --concurrency 100"], BENCH_JOBS="celery"
        )
        return Case(one, methodcaller("drain_calls", _size(options, 1000), 0.5, job))

    wrapped, ours, plain = cases = {
        "Durable task with `async_to_sync()`": case("sekali", "wrapping"),
        "Durable `async def` task": case("sekali", "awaiting"),
        "Plain Celery with `async_to_sync()`": case("celery", "wrapping"),
    }
    return cases, [Comparison(ours, wrapped, 1.0, unit=CPU), Comparison(ours, plain, unit=CPU)]


def in_flight(side, options):
    threads = _size(options, 1000)

    def measure(side):
        """The calls last until no more begin. With more jobs, some start while others end."""
        side.patience = 300  # no job ends until all threads have called
        figures = side.drain_calls(3 * threads, "lull")
        lost = side.count("operations_operation WHERE losses > 0 OR attempts > 1")
        kept = {unit: figures[unit] for unit in ("calls at once", "MiB", "connections")}
        return kept | {"lost claims": lost}

    name = f"{2 * threads:,} in flight"
    ours = side("sekali", workers=_threads(options, threads), BENCH_LONG_CALLS="1")
    return {name: Case(ours, measure, 1)}, [
        Comparison(name, None, 2 * threads, unit="calls at once"),
        Comparison(name, None, 300, unit="MiB"),
        Comparison(name, None, 15, unit="connections"),
        Comparison(name, None, 0, unit="lost claims"),
    ]


def drain(side, options):
    purchases = _drain(options, "purchase", 1500)
    threads = side("sekali", workers=_threads(options), **_EVENTS)
    cases = {
        "Purchases, events on": Case(side("sekali", **_EVENTS), purchases),
        "Tuned Celery, events on": Case(side("celery", **_EVENTS), purchases),
        "Purchases on threads, events on": Case(threads, purchases),
        "Tuned Celery, events off": Case(side("celery"), purchases),
        "Purchases, events off": Case(side("sekali"), purchases),
        "Dramatiq": Case(side("dramatiq"), purchases),
        **{name: Case(side(tool), purchases, 1) for name, tool in _IN_POSTGRES.items()},
    }
    return cases, [
        _main("Purchases, events off", "Tuned Celery, events off", 1),
        _main("Purchases, events on", "Tuned Celery, events on", 1),
        _main("Purchases, events off", "Dramatiq", 1),
        Comparison("Purchases on threads, events on", "Tuned Celery, events on"),
        Comparison("Purchases, events off", "Tuned Celery, events off", 0.85, unit="MiB"),
        *(Comparison("Purchases, events off", name, 2) for name in _IN_POSTGRES),
    ]


def durable(side, options):
    """The same tasks on the same ``celery worker``, with and without ``make_durable``."""
    count, jobs = _size(options, 1500), _drain(options, "noop", 2000)
    ours = partial(_durable, side)
    plain = partial(side, "celery")
    disk, per_call = "MiB per million", "ms per call"

    def stored_purchases(side):
        before = side.store_size()
        figures = side.drain("purchase", count)
        return figures | {disk: (side.store_size() - before) / count * 1e6 / 2**20}

    def calls(side):
        figures = yield from side.enqueue(options.seconds)
        return figures | {per_call: 1000 / figures[RATE]}

    cases = {
        "Durable purchases": Case(ours(), stored_purchases),
        "Tuned Celery's purchases": Case(plain(), methodcaller("drain", "purchase", count)),
        "Empty durable tasks": Case(ours(), jobs, 1),
        "Tuned Celery's empty tasks": Case(plain(), jobs, 1),
        "Durable `delay()`": Case(ours(), calls, 2),
        "Celery's `delay()`": Case(plain(), calls, 2),
    }
    return cases, [
        _main("Durable purchases", "Tuned Celery's purchases", 1),
        Comparison("Empty durable tasks", "Tuned Celery's empty tasks", 1),
        Comparison("Durable `delay()`", "Celery's `delay()`", unit=per_call),
        _main("Durable `delay()`", "Celery's `delay()`", 1, unit=CPU),
        Comparison("Durable purchases", None, unit=disk),
    ]


def on_rabbitmq(side, options):
    purchases = _drain(options, "purchase", 1000)
    cases, comparisons = {}, []
    for events, env in {"off": {}, "on": _EVENTS}.items():
        ours, celery = f"Purchases on RabbitMQ, events {events}", f"Tuned Celery, events {events}"
        cases[ours] = Case(side("sekali", **env), purchases, 2)
        cases[celery] = Case(side("celery", **env), purchases, 2)
        comparisons.append(_main(ours, celery, 1))
    return cases, comparisons


def no_op(side, options):
    jobs, busy = _drain(options, "noop", 2000), f"Empty jobs of {BUSY_KINDS} busy kinds"
    cases = {
        "Tuned Celery": Case(side("celery"), jobs),
        "Empty jobs": Case(side("sekali"), jobs),
        busy: Case(side("sekali", BENCH_KINDS=str(BUSY_KINDS)), _drain(options, "busy", 2000), 2),
        "Dramatiq": Case(side("dramatiq"), _drain(options, "noop", 4000), 2),
        **{name: Case(side(tool), jobs, 1) for name, tool in _IN_POSTGRES.items()},
    }
    return cases, [
        _main("Empty jobs", "Tuned Celery", 1),
        _main("Empty jobs", "Dramatiq", 1),
        _main(busy, "Empty jobs", 1),
        *(Comparison("Empty jobs", name, 2) for name in _IN_POSTGRES),
    ]


def locking(side, options):
    tools = {"Purchases with `resource`": "sekali", "Tuned Celery with a lock": "celery"}
    purchases = _drain(options, "locked", 1000)
    cases = {name: Case(side(tool), purchases, 2) for name, tool in tools.items()}
    return cases, [_main(*cases, 1)]


def accept(side, options):
    sekali, bare = side("sekali"), side("celery")

    def orders(side, **how):
        return side.serve(side.new_orders(), options.seconds, **how)

    def statuses(side):
        return side.serve(status_requests(side), options.seconds)

    @cache
    def status_requests(side):
        placed = [replace(order, key="known") for order in side.new_orders()[:100]]
        return [
            Request("GET", urlsplit(response.headers["Location"]).path, order.authorization)
            for order, response in zip(placed, send(side.url, placed), strict=True)
        ]

    view = "DRF view with `delay()`"
    cases = {
        "Accept, no backlog": Case(
            side("sekali", **EVERY_CALL_WAKES), partial(orders, backlog=False)
        ),
        view: Case(bare, orders),
        "Accept, with a backlog": Case(sekali, orders),
        "Accept, Sekali's tokens": Case(side("sekali", BENCH_SCHEME="Bearer"), orders),
        "Status": Case(sekali, statuses, 2),
        "DRF detail view": Case(bare, statuses, 2),
    }
    return cases, [
        _main("Accept, no backlog", view, 1.2),
        _main("Accept, with a backlog", view, 1.2),
        Comparison("Accept, Sekali's tokens", view),
        Comparison("Status", "DRF detail view", 1.5),
    ]


def latency(side, options):
    """From POST to the commit, with random arrivals at half of what the slower side sustains."""
    sides = {"POST to done": side("sekali"), "Tuned Celery": side("celery")}

    def orders(side, count, rate):
        """Return when each order was due to be sent, and when its payment was committed."""
        url = side.url + ORDERS
        with side.workers():
            for number, pace in ((100, 1e9), (count, rate)):  # the first pass warms up
                side.db.execute("DELETE FROM shop_payment")
                sent = send_orders(url, side.customers, number, pace)
                side.wait_for_rows("shop_payment", number)
        sql = "SELECT pg_xact_commit_timestamp(xmin) FROM shop_payment ORDER BY amount"
        return sent, [committed.timestamp() for (committed,) in side.db.execute(sql)]

    def measure(side):
        if side not in _capacities:
            sent, done = orders(side, _size(options, 600), 1e9)
            _capacities[side] = len(sent) / (max(done) - min(sent))
        yield
        rate = min(_capacities.values()) / 2
        sent, done = orders(side, round(rate * 2 * options.seconds), rate)
        milliseconds = [1000 * (b - a) for a, b in zip(sent, done, strict=True)]
        cuts = quantiles(milliseconds, n=100, method="inclusive")
        return {"ms p50": cuts[49], "ms p99": cuts[98], RATE: rate}

    return {name: Case(one, measure, 2) for name, one in sides.items()}, [
        _main(*sides, 1.0, unit="ms p50"),
        _main(*sides, 1.0, unit="ms p99"),
    ]


def enqueue(side, options):
    many = _size(options, 100_000)

    def loop(tool, rounds=2, *, backlog=True):
        one = side(tool, **({} if backlog else EVERY_CALL_WAKES))
        return Case(one, methodcaller("enqueue", options.seconds, backlog=backlog), rounds)

    def bulk(side):
        before = side.cpu()
        figures = side.call("enqueue_many", "noop", many)
        seconds = figures["CPU seconds"] + (side.cpu() - before).total()
        side.db.execute("TRUNCATE operations_operation CASCADE")  # leaves autovacuum nothing to do
        return {unit: figures[unit] for unit in (RATE, "MiB")} | {CPU: 1000 * seconds / many}

    cases = {
        "`enqueue`, no backlog": loop("sekali", backlog=False),
        "Procrastinate, no backlog": loop("procrastinate", backlog=False),
        "`enqueue`, with a backlog": loop("sekali"),
        "Procrastinate, with a backlog": loop("procrastinate"),
        "Loop of `delay()`": loop("celery", 1),
        f"`enqueue_many` of {many:,}": Case(side("sekali"), bulk, 1),
    }
    return cases, [
        Comparison("`enqueue`, no backlog", "Procrastinate, no backlog", 1.0),
        Comparison("`enqueue`, with a backlog", "Procrastinate, with a backlog", 1.0),
        Comparison(f"`enqueue_many` of {many:,}", "Loop of `delay()`", 20),
    ]


def cache_hits(side, options):
    """Only the reader's CPU counts. Each of the three makes one round trip."""
    one, cases, comparisons = side("sekali"), {}, []
    readers = {"`@cached`": "cached", "`get_or_set()`": "django", "`CacheEntry`": "entry"}

    def measure(reader, items, count, keys, side):
        return {CPU: 1000 * side.call("cache_hits", reader, items, _size(options, count), keys)}

    for size, items, count, keys, goal in (
        ("small", 1, 5000, 1, 0.8),
        # More keys than a process remembers the hashes and signatures of.
        ("small, many keys", 1, 5000, _size(options, 1000), 1),
        ("large", 1000, 300, 1, 1),
    ):
        for name, reader in readers.items():
            cases[f"{name}, {size}"] = Case(one, partial(measure, reader, items, count, keys))
        comparisons += [
            Comparison(f"{name}, {size}", f"`get_or_set()`, {size}", goal, unit=CPU)
            for name in ("`@cached`", "`CacheEntry`")
        ]
    return cases, comparisons


def async_twins(side, options):
    """One process gives turns to an async function and its plain twin, and counts its own CPU."""
    one, unit, cases, comparisons = side("sekali", **_POOL), "times the plain form", {}, []

    def measure(action, items, count, side):
        seconds, ratio = side.call("async_twins", action, items, max(1, _size(options, count)))
        return {unit: ratio, CPU: 1000 * seconds}

    for action, count, goal in ("hit", 40, 1.5), ("miss", 10, None), ("request", 5, None):
        for size, items in ("small", 1), ("large", 1000):
            name = f"An async {action}, {size}"
            cases[name] = Case(one, partial(measure, action, items, count))
            comparisons.append(Comparison(name, None, goal, unit=unit))
    return cases, comparisons


def steps(side, options):
    children, workflows = _size(options, 3000), _drain(options, "steps", 600)

    def fan_out(function, job, jobs, side):
        """From enqueueing to the last job, which for children is their parent's second run."""
        side.empty_broker()
        with side.workers():
            side.call("enqueue", "noop", 20)
            side.wait_for_jobs(20)
            started = side.call(function, job, children)["started"]
            return {"seconds": side.wait_for_jobs(20 + jobs)[0] - started}

    mapped, plain = f"{children:,} children", f"{children:,} operations"
    cases = {
        "Five steps": Case(side("sekali"), workflows, 1),
        "DBOS": Case(side("dbos"), workflows, 1),
        mapped: Case(side("sekali"), partial(fan_out, "enqueue_one", "parent", children + 1), 1),
        plain: Case(side("sekali"), partial(fan_out, "enqueue_many", "noop", children), 1),
    }
    return cases, [
        Comparison("Five steps", "DBOS", 1.7),
        Comparison(mapped, plain, 1, unit="seconds"),
    ]


def timing(side, options):
    count = _size(options, 10_000)

    def ticks(side):
        """The workers run the operations while the dispatcher still fires the schedules."""
        side.db.execute("TRUNCATE operations_operation CASCADE")
        side.empty_broker()
        side.call("enqueue", "steps", 1)  # shows when the workers have started
        with side.workers():
            side.wait_for_jobs(1)
            side.db.execute("UPDATE operations_storedschedule SET next_at = now(), due_at = now()")
            began = time.monotonic()
            due = "operations_storedschedule WHERE due_at <= now()"
            poll(lambda: not side.count(due), 75, every=0.25)
            seconds = time.monotonic() - began
        once = side.count(
            "(SELECT FROM operations_operation WHERE kind = 'bench.noop' "
            "GROUP BY scope HAVING count(*) = 1) AS fired"
        )
        return {"seconds": seconds, "not fired once": count - once}

    schedules = side("sekali", prepare=partial(large_tables.stored_schedules, count))
    due, rated = f"{count:,} schedules due at once", f"Backlog with `rate={STARTS_PER_SECOND}/s`"
    keyed = f"{rated} and `rate_key`"
    cases = {
        due: Case(schedules, ticks, 1),
        rated: Case(side("sekali", BENCH_RATES="1"), _drain(options, "rated", 1000), 1),
        keyed: Case(side("sekali", BENCH_RATES="1"), _drain(options, "keyed", 1000), 1),
    }
    return cases, [
        Comparison(due, None, 60, unit="seconds"),
        Comparison(due, None, 0, unit="not fired once"),
        *(Comparison(name, None, 0.9 * STARTS_PER_SECOND) for name in (rated, keyed)),
    ]


def scale(side, options):
    rows, many, kinds = (_size(options, n) for n in (1_000_000, 100_000, 500))
    purchases, base = _drain(options, "purchase", 1200), "Empty tables"

    def filled(fill, count, rounds=3, **env):
        return Case(side("sekali", prepare=partial(fill, count), **env), purchases, rounds)

    keys, schedules = f"{many:,} throttled keys", f"{many:,} schedules, not due"
    scheduled, declared = f"{rows:,} scheduled operations", f"{kinds} kinds"
    cases = {
        keys: filled(large_tables.throttled_keys, many, BENCH_RATES="1"),
        base: Case(side("sekali"), purchases),
        schedules: filled(large_tables.stored_schedules, many),
        scheduled: filled(large_tables.scheduled_operations, rows, 1),
        declared: Case(side("sekali", BENCH_KINDS=str(kinds)), purchases, 1),
    }
    return cases, [Comparison(name, base, 1) for name in cases if name != base]


def bulk(side, options):
    """An operator's commands on empty Celery tasks, from the start of their run to its end."""

    def act(side, action, count, *more):
        side.db.execute("ANALYZE")
        line = f"sekali calls bulk-{action} *.noop --wait --reason=bench"
        side.call("manage", *line.split(), *more)
        done, took = side.db.execute(
            "SELECT succeeded, finished_at - starts_at FROM operations_replayrun ORDER BY id DESC"
        ).fetchone()
        if done != count:
            raise RuntimeError(f"{action} has acted on {done} of {count} calls")
        side.db.execute("TRUNCATE operations_operation CASCADE")
        return {RATE: count / took.total_seconds()}

    def cancel(side):
        side.call("enqueue", "noop", count := _size(options, 5000))
        return act(side, "cancel", count)

    def repeat(side):
        side.empty_broker()
        side.call("enqueue", "noop", count := _size(options, 2000))
        with side.workers():
            side.wait_for_jobs(count)
            side.wait_for_rows("operations_operation WHERE state = 'done'", count)
            return act(side, "run-again", count, "--state", "done", "--rate", "1000")

    one = _durable(side, BENCH_KEEP_ARGUMENTS="1")
    cases = {
        "Cancels": Case(one, cancel, 1),
        "Repeats": Case(one, repeat, 1),
        "A backlog of that task": Case(_durable(side), _drain(options, "noop", 2000), 1),
    }
    return cases, [
        Comparison("Cancels", None, 4000),
        Comparison("Repeats", None, 200),
        Comparison("Repeats", "A backlog of that task"),
    ]


def _with_backlog(side, count, way):
    """Calls of 500 tasks wait in 20 queues, and ``SEKALI_NOTIFY`` is set."""

    def fill(side):
        side.call("migrate")
        side.call("beside_backlog", "fill", count, way)

    return _durable(partial(side, prepare=fill), BENCH_TASKS="500", BENCH_CONSOLE="1")


def idle(side, options):
    """One second of a ``celery worker`` that dispatches. It consumes none of the backlog."""

    def measure(side):
        with side.broker.client() as client:
            for queue in QUEUES:
                client.lpush(queue, "stands for the published calls")
        return side.idle(10 * options.seconds)

    tasks, usual, peer = {"BENCH_TASKS": "100"}, "An idle worker with 100 tasks", "Procrastinate"
    ours = {
        usual: _durable(side, **tasks),
        f"{usual}, with a declared pooler": _durable(side, SEKALI_DATABASE_POOLED="1", **tasks),
        f"{usual}, behind PgBouncer": _durable(side, prepare=footprint.behind_pgbouncer, **tasks),
    }
    busy = {"An idle dispatcher beside a backlog": _with_backlog(side, 10_000, "published")}
    others = {
        "Plain Celery": side("celery", **tasks),
        peer: side("procrastinate", workers=["django procrastinate worker --concurrency 4"]),
    }
    cases = {name: Case(one, measure) for name, one in (ours | busy | others).items()}
    return cases, [
        *(_main(name, None, 8, unit=STATEMENTS) for name in ours),
        *(_main(name, None, unit=CPU) for name in ours | busy),
        *(Comparison(usual, peer, unit=unit) for unit in (STATEMENTS, CPU)),
    ]


def loop_memory(side, _options):
    """What one transaction keeps for each call of a long loop, at its peak."""
    ours, plain, cases, comparisons = _durable(side), side("celery"), {}, []
    for method, goal in {"delay": 200, "delay_on_commit": 1400}.items():
        measure, name = partial(footprint.loop_memory, method), f"Memory of durable `{method}()`"
        cases[name] = Case(ours, measure, 1)
        cases[f"Memory of plain `{method}()`"] = Case(plain, measure, 1)
        comparisons.append(_main(name, None, goal, unit=footprint.BYTES))
    return cases, comparisons


def worker_memory(side, _options):
    """A ``celery worker`` as installed, with two children and 50 tasks."""
    env = _AS_INSTALLED | {"BENCH_TASKS": "50", "PYTHONPATH": ""}
    sides = {"Sekali": _durable(side, **env), "plain Celery": side("celery", **env)}
    old, new = (
        {f"{title} with {name}": Case(one, measure) for name, one in sides.items()}
        for title, measure in [
            ("An old worker", footprint.old_worker),
            ("Replacing a child", footprint.new_child),
        ]
    )
    return old | new, [
        _main(*old, 0.9, unit=footprint.WORKER_PSS),
        _main(*old, 0.55, unit=footprint.CHILD_USS),
        _main(*new, 0.6, unit=CPU),
    ]


def start_up(side, _options):
    """Each stage is a new process of a project with the admin and 50 tasks."""
    sides = {"Sekali": _durable(side), "plain Celery": side("celery")}
    stages = {
        "`django.setup()`": ("setup", 1.2),
        "`manage.py check`": ("check", 1.2),
        "A web process up to its first keyed request": ("first_request", 1.2),
        "A test database with 150 models": ("new_database", 1.5),
    }
    cases, comparisons = {}, []
    for title, (stage, goal) in stages.items():
        measure = partial(footprint.start, stage)
        pair = {f"{title} with {name}": Case(one, measure) for name, one in sides.items()}
        cases |= pair
        comparisons += [_main(*pair, goal, unit=CPU), Comparison(*pair, unit=footprint.MODULES)]
    return cases, comparisons


def backlog(side, options):
    sizes = _size(options, 1_000_000), 10_000
    per_call = "reads of each call"
    filled = cache(partial(_with_backlog, side))

    def case(work, count, way):
        def measure(side):
            side.empty_broker()
            if work == "send" and side.count("operations_operation WHERE NOT asleep"):
                # The round before has sent some of the calls, and woken others.
                side.db.execute("TRUNCATE operations_operation, operations_node CASCADE")
                side.fill()
            figures = side.call("beside_backlog", work, side.postgres_pid)
            is_report = work not in ("idle", "send")
            return figures | ({per_call: figures[ROWS] / count} if is_report else {})

        return Case(filled(count, way), measure, 1)

    cases, comparisons = {}, []
    reports = {"overview": "The overview", "doctor": "`doctor`", "scrape": "A scrape"}
    for way in ("published", "delayed"):
        idle = {f"A second idle, {n:,} {way}": case("idle", n, way) for n in sizes}
        cases |= idle
        comparisons += [Comparison(*idle, 1, unit=unit) for unit in (BUFFERS, CPU)]
        for work, title in reports.items():
            cases[name := f"{title}, {sizes[0]:,} {way}"] = case(work, sizes[0], way)
            comparisons.append(Comparison(name, None, 1.05, unit=per_call))
    sending = {f"Sending one of {n:,}": case("send", n, "due together") for n in sizes}
    comparisons += [Comparison(*sending, 1, unit=unit) for unit in (ROWS, BUFFERS, CPU)]
    return cases | sending, comparisons


class Section(NamedTuple):
    title: str
    define: Callable[..., Any]
    #: How long it takes on two cores. The sections share ``--minutes`` in this proportion.
    seconds: int
    is_on_rabbitmq: bool = False


SECTIONS = {
    "baselines": Section("Purchases, beside three set-ups of Celery", baselines, 150),
    "task-endpoint": Section("A Celery task, from POST to done", task_endpoint, 170),
    "idempotent": Section("A view with an idempotency key", idempotent, 120),
    "forms": Section("A form that a browser submits", forms, 60),
    "sessions": Section("Requests on new, kept and pooled sessions", sessions, 120),
    "callers": Section("What `make_durable` costs a caller", callers, 60),
    "loops": Section("Many calls in one transaction, with distant servers", loops, 60),
    "idle": Section("One second of an idle worker", idle, 150),
    "loop-memory": Section("The memory of many calls in one transaction", loop_memory, 60),
    "worker-memory": Section("A worker's memory, and a new child", worker_memory, 150),
    "start-up": Section("Start-up", start_up, 120),
    "processes": Section("Empty jobs on few and many processes", processes, 45),
    "batches": Section("Jobs that store a row each, in batches", batches, 110),
    "waiting": Section("Jobs that wait half a second for a service", waiting, 150),
    "async": Section("Async tasks that wait for a service", async_tasks, 90),
    "in-flight": Section("Jobs that all wait at once", in_flight, 60),
    "accept": Section("Requests", accept, 75),
    "latency": Section("Latency at half load", latency, 75),
    "enqueue": Section("Enqueueing", enqueue, 55),
    "cache": Section("A cache hit, beside django-redis", cache_hits, 30),
    "async-twins": Section("`@cached` and `@idempotent` on `async def`", async_twins, 70),
    "locking": Section("Purchases that lock a resource", locking, 45),
    "no-op": Section("Empty jobs", no_op, 130),
    "steps": Section("Steps and children", steps, 55),
    "timing": Section("Schedules and rates", timing, 60),
    "providers": Section("A provider's rate, and endpoints that hang", providers.section, 540),
    "drain": Section("Short purchases", drain, 300),
    "durable": Section("Celery's tasks with `make_durable`", durable, 90),
    "bulk": Section("Bulk actions", bulk, 120),
    "rabbitmq": Section("Short purchases on RabbitMQ", on_rabbitmq, 90, is_on_rabbitmq=True),
    "scale": Section("Purchases in a large installation", scale, 180),
    "backlog": Section("A million waiting calls, beside 10,000", backlog, 330),
}
