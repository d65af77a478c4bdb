"""A provider with a rate limit, and customers' endpoints of which some hang."""

import math
import threading
import time
from contextlib import contextmanager, suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from deploy.local.ports import HOST
from tests.bench.report import RATE_USED, Comparison
from tests.bench.rounds import Case
from tests.bench.shop import ENDPOINTS, EVENT_INTERVAL, PROVIDER_CALLS, REQUEST_TIMEOUT
from tests.bench.side import CELERY
from tests.lab.waiting import poll

REFUSED, LATE = "responses with 429", "late events"
_WORKER = CELERY.replace("tools.celery", "tools.providers")


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        wait = self.server.respond(*map(float, self.path.split("/")[1:]))
        self.send_response(429 if wait else 200)
        self.send_header("Retry-After", str(math.ceil(wait)))
        self.send_header("Content-Length", "0")
        self.end_headers()

    def handle(self):
        with suppress(OSError):  # the client has given up
            super().handle()

    def log_message(self, *_):
        pass


@contextmanager
def _serving(side, respond):
    """Run the mock service and a worker. ``respond`` returns the seconds of a Retry-After, or 0."""
    side.empty_broker()
    if side.tool == "sekali":
        side.db.execute(
            "TRUNCATE operations_operation, operations_node, operations_heldvalue CASCADE"
        )
    with ThreadingHTTPServer((HOST, 0), _Handler) as server:
        server.respond = respond
        side.env["BENCH_PROVIDER"] = f"http://{HOST}:{server.server_port}"
        threading.Thread(target=server.serve_forever).start()
        try:
            with side.workers():
                side.call("of_tool", "ping")
                side.wait_for_jobs(1)
                yield
        finally:
            server.shutdown()


def _wait(condition):
    if not poll(condition, 200):
        raise RuntimeError("The calls have not ended")


class _Provider:
    """Allows ten requests a second, and none for eight seconds after its 120th success."""

    RATE, BAN, BAN_AFTER = 10, 8, 120

    def __init__(self):
        self.served, self.refused = [], 0
        self._tokens, self._filled_at, self._lock = self.RATE, 0, threading.Lock()

    def respond(self, *_):
        with self._lock:
            now = time.monotonic()
            self._tokens = min(self.RATE, self._tokens + self.RATE * (now - self._filled_at))
            self._filled_at = now
            ban = self.served[-1] + self.BAN - now if len(self.served) == self.BAN_AFTER else 0
            if ban > 0 or self._tokens < 1:
                self.refused += 1
                return max(ban, 1)
            self._tokens -= 1
            self.served.append(now)
            return 0

    @property
    def percent_used(self):
        # The bucket is full at the start, and again after the ban.
        lost = self.BAN - 1 if len(self.served) > self.BAN_AFTER else 0
        return 100 * len(self.served) / self.RATE / (1 + self.served[-1] - self.served[0] - lost)


def _share_a_provider(side):
    provider = _Provider()
    with _serving(side, provider.respond):
        side.call("of_tool", "call_provider")
        _wait(lambda: side.tally.stat().st_size > PROVIDER_CALLS)
    gave_up = PROVIDER_CALLS - len(provider.served)
    return {REFUSED: provider.refused, RATE_USED: provider.percent_used, "gave up": gave_up}


def _deliver(side, task, hanging, events):
    """An event is late if it reaches a healthy endpoint after the next event was due."""
    delays, hung, is_over = {}, [], threading.Event()

    def respond(endpoint, due_at):
        if endpoint >= hanging:
            delays.setdefault((endpoint, due_at), time.monotonic() - due_at)
        elif not is_over.is_set():
            hung.append(endpoint)
            time.sleep(REQUEST_TIMEOUT + 1)
        return 0

    with _serving(side, respond):
        side.call("of_tool", "send_events", task, events)
        is_over.set()
        _wait(lambda: len(delays) == events * (ENDPOINTS - hanging))
    late = sum(delay >= EVENT_INTERVAL for delay in delays.values())
    return {LATE: late, "healthy events": len(delays), "hung requests": len(hung)}


def section(side, _options):
    def case(tool, pool, measure):
        return Case(side(tool, workers=[f"{_WORKER} {pool}"], BENCH_JOBS="providers"), measure, 1)

    shared = "Three tasks, one provider"
    cases = {
        shared: case("sekali", "-c 2", _share_a_provider),
        f"{shared}, plain Celery": case("celery", "-c 2", _share_a_provider),
    }
    comparisons = [
        Comparison(shared, None, 2, REFUSED),
        Comparison(shared, None, 90, RATE_USED),
    ]
    for hanging, events, goal in ((2, 25, 0), (6, 40, 50)):
        name = f"{hanging} of {ENDPOINTS} endpoints hang"
        for label, tool, task in (
            ("`per` and `resource`", "sekali", "per"),
            ("only `resource`", "sekali", "resource"),
            ("plain Celery", "celery", "resource"),
        ):
            measure = partial(_deliver, task=task, hanging=hanging, events=events)
            cases[f"{name}, {label}"] = case(tool, "-P threads -c 4", measure)
        comparisons.append(Comparison(f"{name}, `per` and `resource`", None, goal, LATE))
    return cases, comparisons
