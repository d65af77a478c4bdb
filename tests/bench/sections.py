"""What is measured, and the targets.

A section takes a function that opens a side, and the command's options. It returns its cases by
name, and the comparisons between them. A case returns its figures by unit. The speed of a shared
machine changes within seconds, so most cases are generators: they yield to let the others of their
section have a turn.
"""

import secrets
import time
from argparse import Namespace
from dataclasses import replace
from functools import partial
from statistics import quantiles
from urllib.parse import urlsplit

from tests.bench.load import Request, send, send_orders
from tests.bench.report import RATE, Comparison
from tests.bench.shop import PRODUCTS
from tests.bench.side import ORDERS
from tests.lab.waiting import wait_until

_IN_POSTGRES = {"Procrastinate": "procrastinate", "django-tasks-db": "django_tasks", "DBOS": "dbos"}
#: This repository's project, with its middleware and a JSON log line for each request.
_EXAMPLE_PROJECT = {
    "DJANGO_SETTINGS_MODULE": "config.settings",
    "EXTRA_APPS": "tests.bench.shop",
    "SEKALI_ROLE": "api",
    "SECRET_KEY": secrets.token_urlsafe(50),
}


def accept(side, options):
    sekali, example, bare = side("sekali"), side("sekali", **_EXAMPLE_PROJECT), side("celery")
    replays, statuses = _known_orders(sekali)

    def case(side, requests, **how):
        return partial(side.serve, requests, options.seconds, **how)

    cases = {
        "replay": case(sekali, replays),
        "accept, no backlog": case(sekali, sekali.new_orders(), backlog=False),
        "accept": case(sekali, sekali.new_orders()),
        "view with delay()": case(bare, bare.new_orders()),
        "accept, example project": case(example, example.new_orders()),
        "drf-idempotency": case(bare, bare.new_orders("/api/v1/idempotent-orders")),
        "status": case(sekali, statuses),
        "detail view": case(bare, _known_orders(bare)[1]),
    }
    return cases, [
        Comparison("accept", "view with delay()", 1.3, 1.5),
        Comparison("accept, no backlog", "view with delay()", 1.3, 1.5),
        Comparison("accept, example project", "view with delay()"),
        Comparison("accept", "drf-idempotency"),
        Comparison("replay", "accept"),
        Comparison("status", "detail view", 1.0, 1.5),
    ]


def _known_orders(side):
    """Place some orders. Return the requests that repeat them, and those for their status."""
    orders = [replace(order, key="known") for order in side.new_orders()[:100]]
    return orders, [
        Request("GET", urlsplit(response.headers["Location"]).path, order.authorization)
        for order, response in zip(orders, send(side.url, orders), strict=True)
    ]


def drain(name, job, side, options, *, products=PRODUCTS, peers=()):
    def case(tool):
        return partial(side(tool).drain, job, options.count, products)

    cases = {f"Celery {name}": case("celery"), name: case("sekali")}
    comparisons = [Comparison(name, f"Celery {name}", 0.85, 1.1)]
    for peer, tool in dict(() if options.rabbitmq else peers).items():
        cases[f"{peer} {name}"] = case(tool)
        targets = (1.2, 2) if peer in _IN_POSTGRES else ()
        comparisons.append(Comparison(name, f"{peer} {name}", *targets))
    return cases, [*comparisons, Comparison(name, f"Celery {name}", 1.3, 1.1, unit="MiB")]


def no_op(side, options):
    """An empty workflow of DBOS has no checkpoint. A job with an effect needs at least one step."""
    # So that a turn lasts as long as with purchases. In each, every periodic task is due again.
    options = Namespace(**{**vars(options), "count": 3 * options.count})
    cases, comparisons = drain("no-op drain", "noop", side, options, peers=_IN_POSTGRES)
    cases["DBOS, one empty step"] = partial(side("dbos").drain, "empty_step", options.count)
    return cases, [*comparisons, Comparison("no-op drain", "DBOS, one empty step")]


def latency(side, options):
    """From POST to the commit, with random arrivals at half of what the slower side sustains."""
    sides = {"POST to done": side("sekali"), "Celery POST to done": side("celery")}

    def orders(side, count, rate):
        """Return when each order was due to be sent, and when its payment was committed."""
        url = side.url + ORDERS
        with side.workers():
            for number, pace in ((100, 1e9), (count, rate)):  # the first pass warms up
                side.db.execute("DELETE FROM shop_payment")
                sent = send_orders(url, side.customers, number, pace)
                side.wait_for_payments(number)
        sql = "SELECT pg_xact_commit_timestamp(xmin) FROM shop_payment ORDER BY amount"
        return sent, [committed.timestamp() for (committed,) in side.db.execute(sql)]

    def capacity(side):
        sent, done = orders(side, options.count, 1e9)
        return options.count / (max(done) - min(sent))

    rate = min(map(capacity, sides.values())) / 2

    def case(side):
        sent, done = orders(side, round(rate * 2 * options.seconds), rate)
        cuts = quantiles([1000 * (b - a) for a, b in zip(sent, done, strict=True)], n=100)
        return {"ms p50": cuts[49], "ms p99": cuts[98], "per second": rate}

    return {name: partial(case, side) for name, side in sides.items()}, [
        Comparison(*sides, 1.5, 1.0, unit="ms p50"),
        Comparison(*sides, unit="ms p99"),
    ]


def enqueue(side, options):
    many = round(100_000 * options.scale)

    def loop(tool, **how):
        return partial(side(tool).enqueue, options.seconds, **how)

    def bulk(count):
        with side("sekali") as empty:
            figures = empty.call("enqueue_many", "noop", count)
        return {unit: figures[unit] for unit in (RATE, "MiB")}

    large, small = f"enqueue_many of {many:,}", f"enqueue_many of {many // 10:,}"
    cases = {
        "enqueue": loop("sekali"),
        "Procrastinate defer": loop("procrastinate"),
        "enqueue, no backlog": loop("sekali", backlog=False),
        "Procrastinate, no backlog": loop("procrastinate", backlog=False),
        "loop of delay()": loop("celery"),
        large: partial(bulk, many),
        small: partial(bulk, many // 10),
    }
    return cases, [
        Comparison("enqueue", "Procrastinate defer", 1.0),
        Comparison("enqueue, no backlog", "Procrastinate, no backlog", 1.0),
        Comparison(large, "loop of delay()", 10),
        Comparison(large, small, unit="MiB"),
    ]


def steps(side, options):
    count, children = options.count // 2, round(10_000 * options.scale)

    def fan_out(function, job, jobs):
        """From enqueueing to the last job, which for children is their parent's second run."""
        with side("sekali") as fresh, fresh.workers():
            fresh.call("enqueue", "noop", 20)
            fresh.wait_for_jobs(20)
            started = fresh.call(function, job, children)["started"]
            return {"seconds": fresh.wait_for_jobs(20 + jobs)[0] - started}

    mapped, plain = f"{children:,} children", f"{children:,} operations"
    cases = {
        "five steps": partial(side("sekali").drain, "steps", count),
        "DBOS five steps": partial(side("dbos").drain, "steps", count),
        mapped: partial(fan_out, "enqueue_one", "parent", children + 1),
        plain: partial(fan_out, "enqueue_many", "noop", children),
    }
    return cases, [
        Comparison("five steps", "DBOS five steps", 1.0),
        Comparison(mapped, plain, 1.5, unit="seconds"),
    ]


def scale(side, options):
    rows, sleepers, kinds = (round(n * options.scale) for n in (1_000_000, 100_000, 500))
    scheduled, sleeping = side("sekali"), side("sekali")
    scheduled.call("enqueue_one", "noop", 0, 30)
    # Of the kind that is drained, so that no index can skip them by their kind.
    _multiply_sleeper(scheduled, rows, kind="'bench.purchase'")
    sleeping.call("enqueue_one", "sleeper", 0)
    with sleeping.workers():
        wait_until(lambda: sleeping.value("SELECT count(waiting) FROM operations_operation"))
    _multiply_sleeper(sleeping, sleepers)
    sides = {
        f"{rows:,} scheduled": (scheduled, 0.8),
        "baseline": (side("sekali"), None),
        # No measurable cost: equal cases differ by up to a tenth.
        f"{sleepers:,} sleeping": (sleeping, 0.9),
        f"{kinds} kinds": (side("sekali", BENCH_KINDS=str(kinds)), 0.8),
    }

    def case(side):
        accepted = yield from side.serve(side.new_orders(), options.seconds)
        drained = yield from side.drain("purchase", options.count)
        return {"requests per second": accepted[RATE], "jobs per second": drained[RATE]}

    return {name: partial(case, one) for name, (one, _) in sides.items()}, [
        Comparison(name, "baseline", goal, unit=f"{what} per second")
        for name, (_, goal) in sides.items()
        for what in ("requests", "jobs")
        if goal
    ]


def _multiply_sleeper(side, count, **changed):
    """Copy the one operation that is asleep, and its step, with due times a second apart."""

    def copy(table, source, **values):
        sql = "SELECT column_name FROM information_schema.columns WHERE table_name = %s"
        names = [name for (name,) in side.db.execute(f"{sql} AND is_identity = 'NO'", [table])]
        columns = ", ".join(values.get(name, f"original.{name}") for name in names)
        side.db.execute(
            f"INSERT INTO {table} ({', '.join(names)}) "
            f"SELECT {columns} FROM {table} AS original, {source}"
        )

    changed |= dict.fromkeys(("due_at", "not_before", "run_after"), "due_at + n * interval '1 s'")
    changed["id"] = f"('{time.time_ns() // 10**6:012x}' || lpad(to_hex(n), 20, '0'))::uuid"
    copy("operations_operation", f"generate_series(2, {count}) AS n WHERE asleep", **changed)
    copies = "operations_operation AS o WHERE o.asleep AND o.id <> original.operation_id"
    copy("operations_step", copies, operation_id="o.id")
    side.db.execute("VACUUM ANALYZE")


DRAINS = {
    "drain": partial(drain, "drain", "purchase", peers=_IN_POSTGRES | {"Dramatiq": "dramatiq"}),
    "no-op": no_op,
    "one-product": partial(drain, "one-product drain", "purchase", products=1),
    "locking": partial(drain, "locking drain", "locked"),
}
SECTIONS = DRAINS | {each.__name__: each for each in (accept, latency, enqueue, steps, scale)}
