"""Views for load balancers and monitors. They need no login."""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait

from django.contrib.auth.decorators import login_not_required
from django.db import connection, transaction
from django.db.migrations.loader import MigrationLoader
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.views.decorators.csrf import csrf_exempt

from operations.engine.broker import get_broker
from operations.http import problem
from operations.observability import logs
from operations.operators.controls.needed_servers import needs_own_broker
from sekali.database import fetch_tuples
lazy from operations.celery.calls.connections import ping_all

log = logs.get_logger(__name__)

#: How many seconds a request waits for the checks, which run concurrently.
TIMEOUT = 2.0

Check = Callable[[], str]

_threads = ThreadPoolExecutor(3, thread_name_prefix="readyz")
_running: dict[str, Future[str]] = {}


def count_missing_migrations() -> int:
    """Return the number of migrations that the database hasn't applied yet."""
    loader = MigrationLoader(connection, ignore_no_migrations=True)
    return len(loader.graph.nodes.keys() - loader.applied_migrations.keys())


def _database() -> str:
    fetch_tuples("SELECT 1")
    return "ok"


def _migrations() -> str:
    return f"{missing} not applied" if (missing := count_missing_migrations()) else "ok"


def _broker() -> str:
    if needs_own_broker():
        get_broker().ping()
    else:
        ping_all()
    return "ok"


def _run(name: str, check: Check) -> str:
    try:
        return check()
    except Exception as error:  # noqa: BLE001  (whatever it is, the process is not ready)
        log.warning("not_ready", extra={"check": name, "reason": str(error)})
        return "does not answer"
    finally:
        connection.close()


def _respond(request: HttpRequest, **checks: Check) -> HttpResponse:
    if request.method not in ("GET", "HEAD"):
        refusal = problem.describe(405, "method_not_allowed", "Only GET and HEAD.")
        return problem.response(refusal, {"Allow": "GET, HEAD"})
    for name, check in checks.items():
        # Requests share a running check, so a frozen server holds only one thread.
        if name not in _running or _running[name].done():
            _running[name] = _threads.submit(_run, name, check)
    futures = {name: _running[name] for name in checks}
    wait(futures.values(), TIMEOUT)
    results = {
        name: future.result() if future.done() else "does not answer in time"
        for name, future in futures.items()
    }
    if failed := ", ".join(name for name, result in results.items() if result != "ok"):
        detail = f"Not ready: {failed}."
        return problem.response(problem.describe(503, "unavailable", detail, **results))
    return JsonResponse({"status": "ok", **results}, headers={"Cache-Control": "no-store"})


@csrf_exempt
@login_not_required
@transaction.non_atomic_requests
def healthz(request: HttpRequest, **_: object) -> HttpResponse:
    """Respond with 200 while this process is alive, without contacting any server."""
    return _respond(request)


@csrf_exempt
@login_not_required
@transaction.non_atomic_requests
def readyz(request: HttpRequest, **_: object) -> HttpResponse:
    """Respond with 200 if the database and the broker work and no migration is missing, or 503."""
    return _respond(request, database=_database, migrations=_migrations, broker=_broker)
