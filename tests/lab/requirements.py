"""The page of requirements: ``python -m tests.lab.requirements`` writes it.

The one or two tests that show a requirement best have the marker ``req`` with its id.
"""

import ast
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "tests" / "requirements.md"

#: Each requirement in a few words, and the page or file to read about it.
REQUIREMENTS = {
    "A1": ("a POST is answered at once", "architecture.md"),
    "A2": ("keys survive restarts", "architecture.md"),
    "A3": ("parallel requests make one operation", "architecture.md"),
    "A4": ("a replay gets the operation, other input an error", "guarantees.md"),
    "A5": ("keys are kept for a published time", "guarantees.md"),
    "A6": ("incidental fields do not count", "architecture.md"),
    "A7": ("nothing is lost between commit and publish", "guarantees.md"),
    "A8": ("status is true, and cheap to poll", "architecture.md"),
    "A9": ("requests from outdated pages are refused", "reference/rest.md"),
    "A10": ("replays are answered over the limit, too", "architecture.md"),
    "A11": ("load can be shed", "topics/merging.md"),
    "B1": ("any number of deliveries, one effect", "guarantees.md"),
    "B2": ("each point of death is known and tested", "guarantees.md"),
    "B3": ("time-outs in order, by system check", "reference/settings.md"),
    "B4": ("long work keeps claim and lease", "architecture.md"),
    "B5": ("transport and business errors told apart", "guarantees.md"),
    "B6": ("backoff with jitter, then a dead letter", "guarantees.md"),
    "B7": ("breakers and controls", "topics/services.md"),
    "B8": ("poison ends as a dead letter", "guarantees.md"),
    "B9": ("payloads are small", "architecture.md"),
    "B10": ("order, where it matters", "guarantees.md"),
    "B11": ("drift is found", "../purchases/README.md"),
    "B12": ("Redis, Valkey or RabbitMQ as the Celery broker", "scaling.md"),
    "C1": ("dead letters tell what is needed", "architecture.md"),
    "C2": ("categories of failure", "guarantees.md"),
    "C3": ("review with reasons", "operators.md"),
    "C4": ("replay is safe", "operators.md"),
    "C5": ("dead letters in PostgreSQL, counted in Flower", "monitoring.md"),
    "D1": ("owner token and TTL", "guides/leases.md"),
    "D2": ("loss is noticed, and harmless", "guarantees.md"),
    "D3": ("two backends, and when to use none", "guides/leases.md"),
    "D4": ("old leases are listed", "guides/leases.md"),
    "D5": ("lock metrics", "guides/leases.md"),
    "E1": ("caches are declared", "topics/cache.md"),
    "E2": ("invalidate after commit only", "guides/cache.md"),
    "E3": ("no stale fill", "guides/cache.md"),
    "E4": ("lost invalidations are repaired", "guides/cache.md"),
    "E5": ("no stampede", "guides/cache.md"),
    "E6": ("versioned keys", "topics/cache.md"),
    "E7": ("cache down, answers right", "guides/cache.md"),
    "E8": ("mismatches are found", "topics/cache.md"),
    "F1": ("conditional updates, CHECK constraints", "architecture.md"),
    "F2": ("one purchase, charge and grant an operation", "architecture.md"),
    "G1": ("inventory sync, end to end", "guarantees.md"),
    "G2": ("purchase, end to end", "guarantees.md"),
    "H1": ("metrics", "reference/metrics.md"),
    "H2": ("ids in every log line", "monitoring.md"),
    "H3": ("alerts", "reference/metrics.md"),
    "H4": ("runbook", "runbook/README.md"),
    "H5": ("checklists", "guides/going-live.md"),
    "H6": ("admin, Flower, REST", "operators.md"),
    "I1": ("failures, automated", "guarantees.md"),
    "I2": ("negative controls", "guarantees.md"),
    "J1": ("with `make_durable()`, a call is stored or refused", "guides/tasks.md"),
    "J2": ("a call rolls back with its transaction", "guides/tasks.md"),
    "J3": ("a task's call outlasts its worker and the broker", "topics/celery.md"),
    "K1": ("with `@idempotent`, a key has one effect", "guides/endpoints.md"),
    "K2": ("no client or tenant gets another's response", "topics/views.md"),
    "K3": ("a double click runs a form once", "guides/forms.md"),
}

#: Where to begin reading the code of each requirement.
CODE = {
    "A1": "operations/api/submit.py",
    "A2": "operations/store/accepting/acceptance.py",
    "A3": "operations/models/idempotency_record.py",
    "A4": "operations/calling/submission.py",
    "A5": "operations/store/housekeeping",
    "A6": "operations/definitions/fingerprint.py",
    "A7": "operations/calling/broker/lost_messages.py",
    "A8": "operations/api",
    "A9": "operations/api/submit.py",
    "A10": "operations/http",
    "A11": "operations/operators/controls",
    "B1": "operations/store/claiming/next_up.py",
    "B2": "operations/observability/crashpoints.py",
    "B3": "operations/operators/diagnostics/checks",
    "B4": "operations/running/attempts/heartbeat.py",
    "B5": "operations/running/attempts/endings.py",
    "B6": "operations/definitions/backoff.py",
    "B7": "operations/dependencies",
    "B8": "operations/store/ending/rescue.py",
    "B9": "operations/engine/broker/messages.py",
    "B10": "operations/store/claiming/next_up.py",
    "B11": "purchases/reconciliation/run.py",
    "B12": "operations/engine/broker/interface.py",
    "C1": "operations/models/dead_letter.py",
    "C2": "operations/running/attempts/endings.py",
    "C3": "operations/operators/dead_letters/review.py",
    "C4": "operations/store/ended/dead_letters.py",
    "C5": "operations/operators/diagnostics/flower.py",
    "D1": "locks/leases/lease.py",
    "D2": "locks/leases/fenced_update.py",
    "D3": "locks/leases/backends",
    "D4": "locks/management/commands/leases.py",
    "D5": "operations/operators/diagnostics/exporter/lease_metrics.py",
    "E1": "locks/cache/definition.py",
    "E2": "locks/cache/invalidation.py",
    "E3": "locks/cache/lua/fill.lua",
    "E4": "locks/cache/invalidation_records.py",
    "E5": "locks/cache/read_through.py",
    "E6": "locks/cache/keys.py",
    "E7": "locks/cache/load_limits.py",
    "E8": "locks/cache/consistency_audit.py",
    "F1": "inventory/stock.py",
    "F2": "purchases/payment.py",
    "G1": "inventory/user_inventory.py",
    "G2": "purchases/operations.py",
    "H1": "operations/observability/metrics.py",
    "H2": "operations/observability/logs.py",
    "H3": "deploy/prometheus/rules.yml",
    "H4": "docs/runbook",
    "H5": "tests/checklists.md",
    "H6": "operations/admin",
    "I1": "tests/failure_lab",
    "I2": "tests/failure_lab",
    "J1": "operations/celery/caller",
    "J2": "operations/celery/caller",
    "J3": "operations/celery/dispatcher",
    "K1": "operations/http/idempotency/request.py",
    "K2": "operations/http/clients.py",
    "K3": "operations/http/idempotency/forms.py",
}


def proofs() -> dict[str, list[tuple[str, str]]]:
    """For each requirement its tests, as path and name of the function."""
    found: dict[str, list[tuple[str, str]]] = defaultdict(list)
    for path in sorted((ROOT / "tests").rglob("test_*.py")):
        for node in ast.walk(ast.parse(path.read_text())):
            if isinstance(node, ast.FunctionDef):
                for id in _marked_ids(node):
                    found[id].append((str(path.relative_to(ROOT)), node.name))
    return found


def page() -> str:
    """The text of ``tests/requirements.md``."""
    shown = proofs()
    lines = [
        "# Requirements",
        "",
        "Each requirement, its code, the tests that show it best, and the page to read about it.",
        "`python -m tests.lab.requirements` writes this page.",
        "",
        "| id | what | code | shown by | page |",
        "| --- | --- | --- | --- | --- |",
    ]
    for id, (what, where) in REQUIREMENTS.items():
        tests = ", ".join(_link(*test) for test in shown.get(id, [])) or "no test"
        target = f"[{Path(where).name}](../docs/{where})" if where else ""
        code = f"[`{CODE[id]}`](../{CODE[id]})"
        lines.append(f"| {id} | {what} | {code} | {tests} | {target} |")
    return "\n".join(lines) + "\n"


def _link(path: str, name: str) -> str:
    """The name as words, since a table cannot break a long name."""
    return f"[{name.removeprefix('test_').replace('_', ' ')}](../{path})"


def _marked_ids(function: ast.FunctionDef) -> Iterator[str]:
    for decorator in function.decorator_list:
        if isinstance(decorator, ast.Call) and ast.unparse(decorator.func) == "pytest.mark.req":
            yield from (ast.literal_eval(argument) for argument in decorator.args)


if __name__ == "__main__":
    PAGE.write_text(page())
