"""Names of earlier releases, which keep working with a :class:`DeprecationWarning`.

A target is ``module`` or ``module:attribute``.
"""

import sys
import warnings
from collections.abc import Callable
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from pkgutil import resolve_name
from types import ModuleType
from typing import Any

#: Modules and packages that moved whole. The old path gives the same module, without a warning.
#: A module that was renamed inside a moved package is listed under that package's new name.
MOVED = {
    "operations.admin.situation": "operations.admin.call_summary",
    "operations.api.idempotency_key": "operations.http.idempotency_key",
    "operations.api.keyed": "operations.idempotency",
    "operations.attempts.borrower": "operations.worker.threads.borrower",
    "operations.attempts.connection_pool": "operations.worker.threads.connection_pool",
    "operations.attempts.pooled_session": "operations.worker.threads.pooled_session",
    "operations.bulk_actions.replay_runs": "operations.bulk_actions.runs",
    "operations.bulk_actions.run_progress": "operations.bulk_actions.progress",
    "operations.bulk_actions.surprises": "operations.bulk_actions.unexpected_matches",
    "operations.celery.blocking": "operations.celery.caller.blocking",
    "operations.celery.by_hand": "operations.celery.operators.by_hand",
    "operations.celery.caller.borrowing": "operations.celery.caller.database",
    "operations.celery.caller.outgoing": "operations.celery.caller.after_commit",
    "operations.celery.caller.publisher": "operations.celery.caller.after_commit",
    "operations.celery.caller.sender": "operations.celery.caller.kept_messages",
    "operations.celery.caller.sending": "operations.celery.caller.call_path",
    "operations.celery.caller.separate": "operations.celery.caller.non_transactional",
    "operations.celery.caller.storing": "operations.celery.caller.call",
    "operations.celery.calls.finding": "operations.celery.operators.finding",
    "operations.celery.calls.places": "operations.celery.calls.canvas_position",
    "operations.celery.canvas.prospects": "operations.celery.canvas.status_text",
    "operations.celery.claiming": "operations.celery.child.claiming",
    "operations.celery.codec": "operations.celery.calls.codec",
    "operations.celery.consuming": "operations.celery.main.consuming",
    "operations.celery.declaration": "operations.celery.tasks.declaration",
    "operations.celery.differences": "operations.celery.tasks.differences",
    "operations.celery.discovery": "operations.celery.tasks.discovery",
    "operations.celery.dispatcher.publisher": "operations.celery.dispatcher.stored_calls",
    "operations.celery.dispatching": "operations.celery.dispatcher.dispatching",
    "operations.celery.endings": "operations.celery.dispatcher.endings",
    "operations.celery.hiding": "operations.celery.calls.hiding",
    "operations.celery.left_out": "operations.celery.caller.left_out",
    "operations.celery.message": "operations.celery.calls.message",
    "operations.celery.own_connection": "operations.celery.calls.own_connection",
    "operations.celery.publishing": "operations.celery.calls.publishing",
    "operations.celery.results": "operations.celery.caller.results",
    "operations.celery.revoking": "operations.celery.caller.revoking",
    "operations.celery.routes": "operations.celery.calls.routes",
    "operations.celery.running": "operations.celery.calls.running",
    "operations.celery.selection": "operations.celery.tasks.durability",
    "operations.celery.sending": "operations.celery.caller.call_path",
    "operations.celery.storing": "operations.celery.caller.call",
    "operations.celery.tasks.describing": "operations.celery.operators.describing",
    "operations.celery.tasks.own_connection": "operations.celery.calls.own_connection",
    "operations.celery.tasks.places": "operations.celery.calls.canvas_position",
    "operations.celery.tasks.running": "operations.celery.calls.running",
    "operations.celery.tasks.selection": "operations.celery.tasks.durability",
    "operations.celery.tasks.tracing": "operations.celery.child.tracing",
    "operations.celery.terminating": "operations.celery.operators.terminating",
    "operations.celery.tracing": "operations.celery.child.tracing",
    "operations.celery_kinds": "sekali.celery_kinds",
    "operations.checks": "operations.diagnostics.checks",
    "operations.concurrent_index": "sekali.concurrent_index",
    "operations.controls.argument_search": "operations.search.argument_search",
    "operations.controls.argument_values": "operations.search.argument_values",
    "operations.controls.bounded": "operations.search.bounded",
    "operations.controls.call_marks": "operations.controls.interrupted_calls",
    "operations.controls.copied_text": "operations.search.copied_text",
    "operations.controls.event_text": "operations.diagnostics.figures.event_text",
    "operations.controls.filter_remarks": "operations.search.filter_remarks",
    "operations.controls.hanging": "operations.diagnostics.figures.hanging",
    "operations.controls.history": "operations.diagnostics.figures.history",
    "operations.controls.kind_history": "operations.diagnostics.figures.kind_history",
    "operations.controls.kind_status": "operations.diagnostics.figures.kind_status",
    "operations.controls.piles": "operations.controls.pause_backlog",
    "operations.controls.queues": "operations.diagnostics.figures.queues",
    "operations.controls.request_search": "operations.search.request_search",
    "operations.controls.value_search": "operations.search.value_search",
    "operations.controls.waiting": "operations.diagnostics.figures.waiting",
    "operations.crashpoints": "sekali.crashpoints",
    "operations.dead_letters.call_filter": "operations.bulk_actions.call_filter",
    "operations.dead_letters.followed_operations": "operations.bulk_actions.followed_operations",
    "operations.dead_letters.holds": "operations.bulk_actions.holds",
    "operations.dead_letters.interventions": "operations.bulk_actions.interventions",
    "operations.dead_letters.letter_filter": "operations.bulk_actions.letter_filter",
    "operations.dead_letters.obstacles": "operations.dead_letters.skip_reasons",
    "operations.dead_letters.replay_runs": "operations.bulk_actions.runs",
    "operations.dead_letters.run_again": "operations.bulk_actions.run_again",
    "operations.dead_letters.run_preview": "operations.bulk_actions.run_preview",
    "operations.dead_letters.run_progress": "operations.bulk_actions.progress",
    "operations.dead_letters.run_results": "operations.bulk_actions.run_results",
    "operations.dead_letters.unfinished_runs": "operations.bulk_actions.unfinished_runs",
    "operations.decorator": "operations.python_api.decorator",
    "operations.dispatch.unknown_kinds": "operations.states.unknown_kinds",
    "operations.doctor": "operations.diagnostics.doctor",
    "operations.enqueueing": "operations.python_api.enqueueing",
    "operations.exporter": "operations.diagnostics.exporter",
    "operations.handles": "operations.python_api.handles",
    "operations.history": "operations.diagnostics.figures.history",
    "operations.idempotency.encryption": "operations.kinds.encryption",
    "operations.refused_servers": "operations.diagnostics.checks.refused_servers",
    "operations.selection": "operations.bulk_actions",
    "operations.states.copies": "operations.states.neutralizing",
    "operations.states.fronts": "operations.states.first_due",
    "operations.states.loops": "operations.states.map_calls",
    "operations.stored_errors": "operations.states.stored_errors",
    "operations.stored_schedules.changes": "operations.schedules.stored",
    "operations.stored_schedules.ticks": "operations.schedules.ticks",
    "operations.worker.migrating": "operations.dispatch.migrating",
    "operations.worker.project_worker": "operations.celery.main.upkeep",
}

_BULK_RUNS = [
    f"operations.bulk_actions.{name}"
    for name in ("actions", "plan", "run_preview", "runs", "unexpected_matches")
]
_BULK_STEPS = ["operations.bulk_actions.plan", "operations.bulk_actions.progress"]

#: Modules that no longer exist, and the modules that have their contents now.
MODULES = {
    "config.env": ["sekali.env"],
    "config.server": [],
    "inventory.holdings": ["inventory.user_inventory"],
    "inventory.operations": ["config.legacy.operations"],
    "inventory.restocking.celery": ["config.legacy.restocking"],
    "inventory.restocking.tasks": ["config.legacy.restocking"],
    "inventory.restocking.urls": ["config.legacy.urls"],
    "inventory.restocking.views": ["config.legacy.urls", "inventory.views"],
    "locks.cache.audit": ["locks.cache.consistency_audit"],
    "locks.cache.records": ["locks.cache.invalidation_records"],
    "locks.decorator": ["locks"],
    "locks.errors": ["locks"],
    "locks.fences": ["locks", "locks.leases.fence_blocks"],
    "locks.held": ["locks.leases.forced_release", "locks.leases.held_leases"],
    "locks.lease": ["locks"],
    "locks.metrics": ["locks.leases.metrics"],
    "locks.postgres": ["locks.leases.backends.postgres"],
    "locks.process": ["locks.leases.process_identity"],
    "operations.api.authentication": ["operations.http.authentication"],
    "operations.api.correlation": [],
    "operations.api.limits": ["operations.http.rate_limits"],
    "operations.api.negotiation": [],
    "operations.api.parser": ["operations.http.json_parser"],
    "operations.api.privacy": [],
    "operations.api.problem": ["operations.http.problem", "operations.http.error_handlers"],
    "operations.broker.bursts": ["operations.broker.after_commit"],
    "operations.broker.redis_transport": ["operations.broker.transport"],
    "operations.celery.caller.corrections": [],
    "operations.claim": ["operations"],
    "operations.controls.kind_limits": [],
    "operations.dead_letters.bulk_runs": _BULK_RUNS,
    "operations.dead_letters.bulk_steps": _BULK_STEPS,
    "operations.intake": ["operations", "operations.submission"],
    "operations.logs": ["operations.observability.logs"],
    "operations.registry": ["operations.kinds.registry", "operations.kinds"],
    "operations.bulk_actions.bulk_runs": _BULK_RUNS,
    "operations.bulk_actions.bulk_steps": _BULK_STEPS,
    "operations.stored_schedules": [],
    "operations.tokens": ["operations.http.tokens"],
    "purchases.reconciliation.event_operation": ["config.legacy.operations"],
}

#: Renamed attributes. A module that still exists needs ``__getattr__ = aliases(__name__)``.
NAMES = {
    "config.server.Protocol": "uvicorn.protocols.http.auto:AutoHTTPProtocol",
    "inventory.holdings.Holdings": "inventory.user_inventory:UserInventory",
    "inventory.holdings.holdings_of": "inventory.user_inventory:read_inventory",
    "inventory.holdings.locked_version_of": "inventory.user_inventory:lock_inventory_version",
    "inventory.holdings.version_of": "inventory.user_inventory:inventory_version",
    "inventory.operations.CHANGING_DELAY": "inventory.supplier_dependency:CHANGING_DELAY",
    "locks.connections.shared_pool": "locks.shared_pool:shared_pool",
    "locks.held.why_not": "locks.leases.forced_release:objection_to_release",
    "locks.process.call_it": "locks.leases.process_identity:set_process_name",
    "locks.process.name": "locks.leases.process_identity:process_name",
    "operations.api.correlation.CorrelationMiddleware": (
        "operations.http.middleware:RequestLogMiddleware"
    ),
    "operations.api.negotiation.JSONAnyway": (
        "operations.http.content_negotiation:LenientNegotiation"
    ),
    "operations.api.privacy.PrivacyMiddleware": (
        "operations.http.middleware:PrivateResponseMiddleware"
    ),
    "operations.broker.Mark": "operations.broker:Marker",
    "operations.broker.redis_transport.Transport": "operations.broker.transport:RedisTransport",
    "operations.controls.kind_limits.enqueue_due": "operations.states.deprecated:enqueue_due_of",
    "operations.dependencies.Breaker": "operations.dependencies:BreakerPolicy",
    "operations.dependencies.Budget": "operations.dependencies:RetryBudget",
    "operations.dependencies.Look": "operations.dependencies.deprecated:Look",
    "operations.dependencies.State": "operations.dependencies:DependencyStatus",
    "operations.dependencies.Unshared": "operations.dependencies:SharedStateUnavailable",
    "operations.dependencies.states": "operations.dependencies:list_statuses",
    "operations.kinds.compensation.CompensationPayload": (
        "operations.kinds.own_serializers:CompensationPayload"
    ),
    "operations.kinds.signature.ParameterField": "operations.kinds.own_serializers:ParameterField",
    "operations.models.Category": "operations.choices:Category",
    "operations.models.ENDED": "operations.choices:ENDED",
    "operations.models.LetterState": "operations.choices:LetterState",
    "operations.models.ONE_RUNNING_PER_RESOURCE": "operations.choices:ONE_RUNNING_PER_RESOURCE",
    "operations.models.OPEN": "operations.choices:OPEN",
    "operations.models.Outcome": "operations.choices:Outcome",
    "operations.models.State": "operations.choices:State",
    "operations.models.UNSETTLED": "operations.choices:UNSETTLED",
    "purchases.operations.compare_charge": "config.legacy.operations:compare_charge",
}


def warn(old: str, new: str) -> None:
    """Issue a ``DeprecationWarning`` that points at the caller of the deprecated function."""
    warnings.warn(f"{old} is deprecated. Use {new}.", DeprecationWarning, stacklevel=3)


def aliases(module: str) -> Callable[[str], Any]:
    """Return a module's ``__getattr__``, which finds its deprecated names and warns of them."""

    def find(name: str) -> Any:
        homes = [] if name.startswith("_") else MODULES.get(module, [])
        moved = (f"{home}:{name}" for home in homes if hasattr(import_module(home), name))
        target = NAMES.get(f"{module}.{name}") or next(moved, None)
        if target is None:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        warn(f"{module}.{name}", target.replace(":", "."))
        return resolve_name(target)

    return find


def renamed(old: str, new: str) -> Any:
    """Return a property that warns that ``old`` is deprecated, and reads the attribute ``new``."""

    def read(self: object) -> Any:
        warn(f"{type(self).__name__}.{old}", new)
        return getattr(self, new)

    return property(read)


def _new_path(module: str) -> str | None:
    package, _, name = module.rpartition(".")
    return f"{MOVED[package]}.{name}" if package in MOVED else MOVED.get(module)


class _MovedModules(MetaPathFinder, Loader):
    """Makes the old modules in ``MOVED`` and ``MODULES`` importable without a file for each.

    The example project's old modules, such as ``config.env``, do have files, since a user's project
    may have packages of the same names.
    """

    def find_spec(self, fullname: str, *_: object, **__: object) -> ModuleSpec | None:
        is_ours = fullname in MODULES and fullname.startswith(("locks.", "operations."))
        is_found = is_ours or _new_path(fullname)
        return ModuleSpec(fullname, self, is_package=True) if is_found else None

    def exec_module(self, module: ModuleType) -> None:
        if new := _new_path(module.__name__):
            sys.modules[module.__name__] = import_module(new)
        else:
            vars(module)["__getattr__"] = aliases(module.__name__)


# Put this finder first, or Python's own would load the modules of a moved package a second time.
sys.meta_path.insert(0, _MovedModules())
