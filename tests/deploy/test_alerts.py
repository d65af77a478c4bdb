"""The rules of deploy/prometheus: each alert fires when it should, and only then."""

import json
import shutil
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml

from deploy.local import TREE
from operations.operators.diagnostics.doctor.examination import CHECKS
from tests.lab import promql

RULES = TREE / "deploy" / "prometheus" / "rules.yml"


class Case(NamedTuple):
    """Series in the notation of promtool, one value a minute.

    :param fires: the alert fires when ``hours`` have passed
    :param quiet: what is normal, or looks similar: it does not
    """

    fires: dict[str, str]
    quiet: dict[str, str]
    hours: float = 1


def _histogram(name: str, *, slow: str) -> dict[str, str]:
    """Ten observations a minute below 1 s, and as many between 120 s and 300 s as ``slow`` says."""
    return {
        f'{name}{{kind="k",le="1"}}': "0+10x1500",
        f'{name}{{kind="k",le="120"}}': "0+10x1500",
        f'{name}{{kind="k",le="300"}}': slow,
        f'{name}{{kind="k",le="+Inf"}}': slow,
    }


RUNNING = 'sekali_attempts_total{kind="k",outcome="done",dependency=""}'
PENDING = 'sekali_operations_pending{kind="k"}'
READY = 'sekali_operations_startable{kind="k"}'
PAUSED = 'sekali_kind_paused{kind="k"}'
CONSUMERS = 'sekali_consumers{queue="k"}'
OLDEST = 'sekali_operations_worker_wait_seconds{kind="k"}'
RETRIES = 'sekali_attempts_total{kind="k",outcome="retry",dependency="gateway"}'
OTHERS = 'sekali_attempts_total{kind="busy",outcome="done",dependency=""}'
FEW_RETRIES = 'sekali_attempts_total{kind="rare",outcome="retry",dependency="mail"}'
LOST = 'sekali_attempts_total{kind="k",outcome="lost",dependency=""}'
CLOSED = 'sekali_breaker_state{dependency="gateway",state="closed"}'
BUDGET = 'sekali_retry_budget_left{dependency="gateway"}'
DEAD = 'sekali_dead_letters_total{kind="k",category="bug"}'
DRIFT = 'sekali_dead_letters_total{kind="k",category="drift"}'
RUN = 'sekali_replay_runs{action="replay",state="paused"}'
EXPIRED = 'sekali_leases_lost_total{reason="expired"}'
WRONG = 'sekali_cache_mismatches_total{entry="e"}'
GOOD = 'sekali_http_requests_total{status="200"}'
BAD = 'sekali_http_requests_total{status="500"}'
UP = 'sekali_source_up{source="broker"}'
BEAT = "sekali_beat_stopped"
OVERDUE = "sekali_schedules_overdue"
STRANDED = "sekali_calls_stranded"
UNKNOWN = "sekali_requests_outcome_unknown"
HANGING = 'sekali_attempts_hanging{kind="k"}'
HELD_VALUES = 'sekali_problems{check="held values"}'
UNKNOWN_KINDS = 'sekali_problems{check="unknown kinds"}'

STUCK = {
    READY: "5x60",
    PENDING: "5x60",
    PAUSED: "0x60",
    RUNNING: "70x60",
    CLOSED: "1x60",
    'sekali_kind_dependency{kind="k",dependency="gateway"}': "1x60",
}
#: No attempt ends, for a good reason: backoff, an open breaker, a long attempt, a pause.
NOT_STUCK = [
    ("SekaliQueueNotDraining", Case(STUCK, {**STUCK, **reason}))
    for reason in (
        {READY: "0x60"},
        {CLOSED: "0x60"},
        {'sekali_operations_running{kind="k"}': "1x60"},
        {PAUSED: "1x60"},
    )
]

CASES = {
    "SekaliQueueNotDraining": Case(STUCK, {**STUCK, RUNNING: "0+1x60"}),
    "SekaliNoConsumers": Case({CONSUMERS: "2x40 0x20"}, {CONSUMERS: "2x58 0x2"}),
    "SekaliOldestOperation": Case(
        {OLDEST: "0+30x60", PAUSED: "0x60"}, {OLDEST: "0+30x60", PAUSED: "1x60"}
    ),
    "SekaliBacklogGrowing": Case({READY: "900+50x60"}, {READY: "9000-50x60", PENDING: "900+50x60"}),
    "SekaliQueueWait": Case(
        _histogram("sekali_queue_wait_seconds_bucket", slow="0+20x1500"),
        _histogram("sekali_queue_wait_seconds_bucket", slow="0+10x1500"),
    ),
    "SekaliDispatcherSilent": Case(
        {"sekali_dispatcher_silent_seconds": "1x50 60+60x10"},
        {"sekali_dispatcher_silent_seconds": "30x60"},
    ),
    "SekaliBeatStopped": Case({BEAT: "0x50 1x10"}, {BEAT: "0x58 1x2"}),
    "SekaliScheduleOverdue": Case({OVERDUE: "2x60", BEAT: "0x60"}, {OVERDUE: "2x60", BEAT: "1x60"}),
    "SekaliOutcomeUnknown": Case({UNKNOWN: "0x50 1x10"}, {UNKNOWN: "2x50 0x10"}),
    "SekaliCallsStranded": Case({STRANDED: "0x40 7x20"}, {STRANDED: "0x55 7x5"}),
    "SekaliTaskHanging": Case({HANGING: "_x50 1x10"}, {HANGING: "1x30 stale"}),
    "SekaliRetryStorm": Case(
        # However much another kind does.
        {RUNNING: "0+10x60", RETRIES: "0+5x60", OTHERS: "0+1000x60"},
        # It is over, although the last half hour was bad. And one operation is tried again.
        {RUNNING: "0+10x60", RETRIES: "0+20x50 1000x10", FEW_RETRIES: "0x54 1+1x4 5x2"},
    ),
    "SekaliCommonOutage": Case({HELD_VALUES: "0x50 1x10"}, {HELD_VALUES: "0x58 1x2"}),
    "SekaliBreakerOpen": Case({CLOSED: "1x50 0x10"}, {CLOSED: "1x58 0x2"}),
    "SekaliRetryBudgetSpent": Case({BUDGET: "60x50 0x10"}, {BUDGET: "60x58 0x2"}),
    "SekaliRunTime": Case(
        _histogram("sekali_attempt_seconds_bucket", slow="0+10x1400 14000+20x100"),
        # As slow as every day.
        _histogram("sekali_attempt_seconds_bucket", slow="0+20x1500"),
        hours=24.5,
    ),
    "SekaliWorkersLost": Case({LOST: "0x50 1+1x10"}, {LOST: "0x50 1x10"}),
    "SekaliDeadLettersGrowing": Case({DEAD: "0x50 2+2x10"}, {DEAD: "500x50 501x10"}),
    "SekaliDeadLetterUnreviewed": Case(
        {"sekali_dead_letters_oldest_seconds": "90000x60"},
        {"sekali_dead_letters_oldest_seconds": "3600x60"},
    ),
    "SekaliReplayRunPaused": Case({RUN: "0x40 1x20"}, {RUN: "0x55 1x5"}),
    "SekaliDriftFound": Case({DRIFT: "0x50 1x10"}, {DRIFT: "1x60"}),
    "SekaliLeaseOld": Case(
        {"sekali_leases_oldest_seconds": "0+60x60"}, {"sekali_leases_oldest_seconds": "30x60"}
    ),
    "SekaliLeaseLost": Case({EXPIRED: "0x50 1+1x10"}, {EXPIRED: "0x50 1x10"}),
    "SekaliStaleWrite": Case(
        {"sekali_stale_writes_refused_total": "0x50 1x10"},
        {"sekali_stale_writes_refused_total": "1x60"},
    ),
    "SekaliInvalidationsLate": Case(
        {"sekali_cache_invalidations_oldest_seconds": "0+20x60"},
        {"sekali_cache_invalidations_oldest_seconds": "5x60"},
    ),
    "SekaliCacheWrong": Case({WRONG: "0x50 1x10"}, {WRONG: "1x60"}),
    "SekaliServerErrors": Case(
        {GOOD: "0+100x60", BAD: "0+5x60"}, {GOOD: "0+1000x60", BAD: "0+5x60"}
    ),
    "SekaliProblemFound": Case({UNKNOWN_KINDS: "0x43 1x17"}, {UNKNOWN_KINDS: "0x46 1x14"}),
    "SekaliMetricsAbsent": Case({UP: "1x50 0x10"}, {UP: "1x60"}),
}

#: Most tasks declare no dependency. One that only polls has retries without a category.
STORM_OF_A_TASK = (
    "SekaliRetryStorm",
    Case(
        {'sekali_attempts_total{kind="t",outcome="retry",category="dependency"}': "0x49 0+120x10"},
        {'sekali_attempts_total{kind="t",outcome="retry"}': "0+120x60"},
    ),
)

#: The retries at a customer's dead endpoint are no storm.
_STORM = {RUNNING: "0+10x60", RETRIES: "0+5x60"}
_HELD = 'sekali_held_values{dependency="gateway"}'
DEAD_ENDPOINT = "SekaliRetryStorm", Case(_STORM | {_HELD: "0x60"}, _STORM | {_HELD: "1x60"})

#: The same long waits in the histogram: for a worker, and for a pause or a rate.
_LONG_WAITS = _histogram("sekali_queue_wait_seconds_bucket", slow="0+20x1500")
WAITS_BY_DESIGN = [
    ("SekaliQueueWait", Case(_LONG_WAITS | {OLDEST: "200x60"}, _LONG_WAITS | {OLDEST: by_design}))
    for by_design in ("0x60", "0x45 40x5 0x10")
]

#: The checks of ``doctor`` that have an alert of their own. "operations" also reports pauses.
OWN_ALERTS = {
    "workers": "SekaliNoConsumers",
    "unserved queues": "SekaliNoConsumers",
    "dispatcher": "SekaliDispatcherSilent",
    "schedules": "SekaliScheduleOverdue",
    "deployments": "SekaliCallsStranded",
    "operations": "SekaliOldestOperation",
    "hanging tasks": "SekaliTaskHanging",
    "dead letters": "SekaliDeadLetterUnreviewed",
    "causes": "SekaliDeadLettersGrowing",
    "replay runs": "SekaliReplayRunPaused",
    "unknown outcomes": "SekaliOutcomeUnknown",
    "leases": "SekaliLeaseOld",
    "invalidations": "SekaliInvalidationsLate",
    "dependencies": "SekaliBreakerOpen",
    "held values": "SekaliCommonOutage",
}
NOT_ALERTED_TWICE = {*OWN_ALERTS, "paused queues"}


def _problems(checks: Iterable[str]) -> dict[str, str]:
    return {f'sekali_problems{{check="{check}"}}': "2x60" for check in checks}


#: Each other check raises the alert, and all of them together raise only one.
PROBLEMS = [
    ("SekaliProblemFound", Case(_problems(checks), _problems(NOT_ALERTED_TWICE)))
    for checks in (CHECKS, *([check] for check in CHECKS if check not in NOT_ALERTED_TWICE))
]


def alerts() -> dict[str, dict[str, Any]]:
    """The rules by name."""
    groups = yaml.safe_load(RULES.read_text())["groups"]
    return {rule["alert"]: rule for group in groups for rule in group["rules"]}


def test_each_alert_tells_how_urgent_it_is_and_what_to_do() -> None:
    """By a severity, a summary, and a page of the runbook."""
    for name, rule in alerts().items():
        assert rule["labels"]["severity"] in {"critical", "warning"}, name
        assert rule["annotations"]["summary"].endswith("."), name
        start, _, page = rule["annotations"]["runbook_url"].rpartition("/")
        assert start == "{{ $externalLabels.runbook }}"
        assert (TREE / "docs" / "runbook" / page).is_file(), name


def test_the_checks_that_are_left_to_other_alerts_exist_and_so_do_those() -> None:
    assert CHECKS.keys() >= NOT_ALERTED_TWICE
    assert alerts().keys() >= set(OWN_ALERTS.values())


@pytest.mark.slow
def test_each_metric_in_a_rule_exists(tmp_path: Path) -> None:
    """With its labels."""
    promql.check((rule["expr"] for rule in alerts().values()), tmp_path)


@pytest.mark.slow
def test_each_alert_fires_when_it_should_and_only_then(tmp_path: Path) -> None:
    """By ``promtool test rules``."""
    if shutil.which("promtool") is None:
        pytest.skip("promtool is not installed (make system-tools)")
    assert CASES.keys() == alerts().keys()
    tests = [
        {
            "name": f"{name}, {'fires' if fires else 'quiet'}",
            "interval": "1m",
            "input_series": [
                {"series": key, "values": values}
                for key, values in (case.fires if fires else case.quiet).items()
            ],
            "promql_expr_test": [
                {
                    "expr": f'count(ALERTS{{alertname="{name}",alertstate="firing"}})',
                    "eval_time": f"{round(case.hours * 60)}m",
                    "exp_samples": [{"labels": "{}", "value": 1}] if fires else [],
                }
            ],
        }
        for name, case in [
            *CASES.items(),
            *NOT_STUCK,
            STORM_OF_A_TASK,
            DEAD_ENDPOINT,
            *WAITS_BY_DESIGN,
            *PROBLEMS,
        ]
        for fires in (True, False)
    ]
    files = []
    for name, rule in alerts().items():  # each alone: promtool evaluates every rule it is given
        rules, file = tmp_path / f"{name}.yml", tmp_path / f"{name}.json"
        rules.write_text(yaml.safe_dump({"groups": [{"name": name, "rules": [rule]}]}))
        own = [test for test in tests if test["name"].startswith(f"{name},")]
        assert own
        file.write_text(json.dumps({"rule_files": [str(rules)], "tests": own}))
        files.append(file)
    done = subprocess.run(
        ["promtool", "test", "rules", *files], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
