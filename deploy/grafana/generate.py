"""Writes the dashboards that the package ships: ``python -m deploy.grafana.generate``."""

import json
from pathlib import Path
from typing import Any, NamedTuple

from operations.observability.metrics import (
    METRICS,
    PUBLISHED,
    REQUEST_SECONDS,
    REQUESTS,
    SUBMISSIONS,
    UNCLAIMED,
)

DIRECTORY = Path(__file__).parents[2] / "operations/operators/diagnostics/monitoring"
_WIDTH, _HEIGHT = 12, 8
#: Why a panel may be empty in a project that has only called ``make_durable()``.
_NEEDS = {
    metric.name: f"This panel needs {needs}."
    for needs, metrics in (
        ("SEKALI_REDIS_URL", (PUBLISHED, UNCLAIMED)),
        ("SEKALI_REDIS_URL and RequestLogMiddleware", (REQUESTS, REQUEST_SECONDS, SUBMISSIONS)),
    )
    for metric in metrics
}


class Panel(NamedTuple):
    """A diagram over time. Grafana replaces ``legend``'s ``{{label}}`` by the value."""

    title: str
    query: str
    legend: str = ""
    unit: str = "short"


def _p95(metric: str, label: str = "kind") -> str:
    return f"histogram_quantile(0.95, sum by ({label}, le) (rate({metric}_bucket[5m])))"


DASHBOARDS: dict[str, list[Panel]] = {
    "overview": [
        Panel("Backlog", "sum(sekali_operations_pending)"),
        Panel("Oldest waiting operation", "max(sekali_operations_worker_wait_seconds)", unit="s"),
        Panel(
            "Attempts per second",
            "sum by (outcome) (rate(sekali_attempts_total[5m]))",
            "{{outcome}}",
            "ops",
        ),
        Panel("Open dead letters", "sum(sekali_dead_letters_open)"),
        Panel(
            "Requests per second",
            "sum by (status) (rate(sekali_http_requests_total[5m]))",
            "{{status}}",
            "reqps",
        ),
        Panel(
            "Response time (p95)", _p95("sekali_http_request_seconds", "route"), "{{route}}", "s"
        ),
        Panel(
            "Share of repeated requests",
            'sum(rate(sekali_submissions_total{result="replayed"}[5m]))'
            " / sum(rate(sekali_submissions_total[5m]))",
            unit="percentunit",
        ),
        Panel("Sources that cannot be read", "sekali_source_up == 0", "{{source}}"),
    ],
    "kinds": [
        Panel("Backlog", "sekali_operations_pending", "{{kind}}"),
        Panel("Running", "sekali_operations_running", "{{kind}}"),
        Panel("Oldest", "sekali_operations_worker_wait_seconds", "{{kind}}", "s"),
        Panel("Messages in the broker", "sekali_queue_messages", "{{queue}}"),
        Panel("Workers for each queue", "sekali_consumers", "{{queue}}"),
        Panel(
            "Messages per second",
            "sum by (kind) (rate(sekali_messages_published_total[5m]))",
            "{{kind}}",
            "ops",
        ),
        Panel(
            "Attempts per second",
            "sum by (kind) (rate(sekali_attempts_total[5m]))",
            "{{kind}}",
            "ops",
        ),
        Panel("Time in the queue (p95)", _p95("sekali_queue_wait_seconds"), "{{kind}}", "s"),
        Panel("Attempt duration (p95)", _p95("sekali_attempt_seconds"), "{{kind}}", "s"),
        Panel(
            "Successful attempts per second",
            'sum by (kind) (rate(sekali_attempts_total{outcome="done"}[5m]))',
            "{{kind}}",
            "ops",
        ),
        Panel(
            "Retries per second",
            'sum by (kind, category) (rate(sekali_attempts_total{outcome="retry"}[5m]))',
            "{{kind}} {{category}}",
            "ops",
        ),
        Panel(
            "Messages without an attempt",
            "sum by (kind, outcome) (rate(sekali_messages_without_attempt_total[5m]))",
            "{{kind}} {{outcome}}",
            "ops",
        ),
        Panel("Paused kinds", "sekali_kind_paused == 1", "{{kind}}"),
    ],
    "workers": [
        Panel("Processes", "sekali_nodes", "{{role}}"),
        Panel("Workers for each queue", "sekali_consumers", "{{queue}}"),
        Panel("Waiting in each queue", "sekali_queue_waiting", "{{queue}}"),
        Panel("Longest wait", "sekali_queue_worker_wait_seconds", "{{queue}}", "s"),
        Panel("Hanging tasks", "sekali_attempts_hanging", "{{kind}}"),
        Panel("Overdue schedules", "sekali_schedules_overdue"),
        Panel("Calls of a deployment that is not running", "sekali_calls_stranded"),
    ],
    "dependencies": [
        Panel(
            "Circuit breakers that are not closed",
            'sekali_breaker_state{state!="closed"} == 1',
            "{{dependency}} {{state}}",
        ),
        Panel("Failed calls", "sekali_dependency_failure_ratio", "{{dependency}}", "percentunit"),
        Panel("Running calls", "sekali_dependency_calls", "{{dependency}}"),
        Panel("Retries left", "sekali_retry_budget_left", "{{dependency}}"),
        Panel(
            "Retries per second",
            'sum by (dependency) (rate(sekali_attempts_total{outcome="retry"}[5m]))',
            "{{dependency}}",
            "ops",
        ),
    ],
    "leases-and-cache": [
        Panel("Held leases", "sekali_leases_held"),
        Panel("Oldest lease", "sekali_leases_oldest_seconds", unit="s"),
        Panel("Acquires per second", "rate(sekali_lease_acquires_total[5m])", "{{result}}", "ops"),
        Panel("Lost leases", "increase(sekali_leases_lost_total[5m])", "{{reason}}"),
        Panel(
            "Hit rate",
            'sum by (entry) (rate(sekali_cache_values_total{result="hit"}[5m]))'
            " / sum by (entry) (rate(sekali_cache_values_total[5m]))",
            "{{entry}}",
            "percentunit",
        ),
        Panel(
            "Time of a load",
            "rate(sekali_cache_load_seconds_sum[5m]) / rate(sekali_cache_load_seconds_count[5m])",
            "{{entry}}",
            "s",
        ),
        Panel("Waiting invalidations", "sekali_cache_invalidations_pending"),
        Panel("Wrong values", "increase(sekali_cache_mismatches_total[1h])", "{{entry}}"),
    ],
    "dead-letters": [
        Panel("Open", "sekali_dead_letters_open > 0", "{{kind}} {{category}}"),
        Panel(
            "New in an hour",
            "sum by (kind, category) (increase(sekali_dead_letters_total[1h])) > 0",
            "{{kind}} {{category}}",
        ),
        Panel("Oldest", "sekali_dead_letters_oldest_seconds", unit="s"),
        Panel("Replay runs", "sekali_replay_runs > 0", "{{action}} {{state}}"),
        Panel("Dead letters of these runs", "sekali_replay_run_letters", "{{state}}"),
    ],
}


def dashboard(name: str) -> dict[str, Any]:
    """The model of a dashboard, as Grafana imports it."""
    return {
        "uid": f"sekali-{name}",
        "title": f"Sekali: {name.replace('-', ' ')}",
        "tags": ["sekali"],
        "schemaVersion": 39,
        "refresh": "30s",
        "time": {"from": "now-3h", "to": "now"},
        "templating": {
            "list": [{"name": "source", "type": "datasource", "query": "prometheus"}],
        },
        "panels": [_panel(number, panel) for number, panel in enumerate(DASHBOARDS[name])],
    }


def _panel(number: int, panel: Panel) -> dict[str, Any]:
    row, column = divmod(number, 2)
    source = {"type": "prometheus", "uid": "${source}"}
    named = next(metric for metric in METRICS if metric in panel.query)
    return {
        "id": number + 1,
        "type": "timeseries",
        "title": panel.title,
        "description": f"{METRICS[named].help} {_NEEDS.get(named, '')}".strip(),
        "datasource": source,
        "gridPos": {"x": column * _WIDTH, "y": row * _HEIGHT, "w": _WIDTH, "h": _HEIGHT},
        "fieldConfig": {"defaults": {"unit": panel.unit, "min": 0}, "overrides": []},
        "targets": [
            {
                "refId": "A",
                "expr": panel.query,
                "legendFormat": panel.legend or panel.title,
                "datasource": source,
            }
        ],
    }


def text_of(name: str) -> str:
    """The content of the dashboard's file."""
    return json.dumps(dashboard(name), indent=2) + "\n"


if __name__ == "__main__":
    for dashboard_name in DASHBOARDS:
        (DIRECTORY / f"{dashboard_name}.json").write_text(text_of(dashboard_name))
