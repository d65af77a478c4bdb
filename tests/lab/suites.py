"""Divides the tests between ``make test`` and ``make test-slow``.

The quick suite is a list, so that it doesn't grow with every new file. It has the main tests of
each feature, and the slow suite has all others. If a run names files or directories, the list
doesn't apply, and only the marker ``full`` divides their tests.
"""

from pathlib import Path

TESTS = Path(__file__).parent.parent

#: For each directory, the quick files without their ``test_`` and ``.py``. Their tests with the
#: marker ``full`` are still slow.
QUICK_FILES = {
    "config": "deploy_checks health settings",
    "contract": "*",
    "deploy": "alerts containers dashboards kubernetes makefile suites systemd",
    "docs": "reference runbook schema",
    "inventory": "api sync",
    "locks/admin": "leases",
    "locks/cache": "audit checks commands entry invalidation invalidation_records tokens",
    "locks/leases": "async checks decorator forced_release lease postgres waiting",
    "operations": "checks client django_tasks enqueueing history middleware models on_failure "
    "schedules stored_schedules submission testing user_commands",
    "operations/admin": "login overview terminate",
    "operations/api": "dead_letter_views preconditions",
    "operations/attempts": "combinations event_loop lease steps tenants",
    "operations/batches": "handlers",
    "operations/broker": "flower foreign_data transport",
    "operations/celery_tasks": "announcing argument_filters deployments "
    "durable_task_backend on_commit paused_loops retention",
    "operations/controls": "kind_controls load_shedding quotas",
    "operations/dead_letters": "commands groups payload_edit replay_runs",
    "operations/dependencies": "circuit_breaker deferral retry_after retry_budget",
    "operations/dispatch": "overtaken_messages run_after",
    "operations/doctor": "checks",
    "operations/exporter": "lease_and_cache_metrics many_rows",
    "operations/fleet": "beat",
    "operations/housekeeping": "prune",
    "operations/http": "authentication rate_limits",
    "operations/kinds": "backoff fields fingerprint options registry",
    "operations/observability": "broken_reporting logs tracebacks",
    "operations/states": "acceptance cancellation claims dead_letters deferral one_home rescue "
    "settlement",
    "purchases": "purchase webhook",
    "sekali": "celery_hooks conf deprecated library_versions",
}
#: Of these costly files, only one test is quick, whatever its markers say. The first three kill a
#: process of each kind of worker.
QUICK_TESTS = {
    "operations/attempts/test_crash_points.py": "test_a_worker_child_dies_at_every_point",
    "operations/worker/test_thread_processes.py": "test_the_job_of_a_killed_process_commits_once",
    "operations/celery_tasks/test_project_worker.py": (
        "test_a_lost_task_runs_again_without_failing_its_chord"
    ),
    "differential/test_endings.py": "test_an_ending_that_is_hard_to_record_is_final",
    "operations/celery_tasks/test_bulk_actions.py": (
        "test_one_customers_calls_are_counted_and_exactly_those_cancelled"
    ),
    "operations/celery_tasks/test_chords.py": "test_a_failed_part_fails_the_chord_once",
    "operations/fleet/test_notifications.py": (
        "test_a_problem_is_told_once_when_it_has_lasted_and_once_when_it_is_over"
    ),
    "operations/observability/test_redaction.py": "test_a_setting_is_hidden_by_its_name",
}


def files_named(directory, name):
    return list((TESTS / directory).glob(f"test_{name}.py"))


_WHOLE = {
    path
    for directory, names in QUICK_FILES.items()
    for name in names.split()
    for path in files_named(directory, name)
}
_IN_PART = {TESTS / file: name for file, name in QUICK_TESTS.items()}


def pytest_addoption(parser):
    parser.addoption("--suite", choices=["quick", "slow"], help="Run only this suite.")


def _uses_list(config):
    return not config.getoption("file_or_dir")


def pytest_ignore_collect(collection_path, config):
    """Spare the quick suite the import of files from which it runs nothing."""
    is_quick_run = config.getoption("suite") == "quick" and _uses_list(config)
    if is_quick_run and collection_path.match("test_*.py"):
        return collection_path not in _WHOLE and collection_path not in _IN_PART
    return None


def pytest_collection_modifyitems(config, items):
    if suite := config.getoption("suite"):
        config.hook.pytest_deselected(items=[item for item in items if _suite_of(item) != suite])
        items[:] = [item for item in items if _suite_of(item) == suite]


def _suite_of(item):
    if item.get_closest_marker("release"):
        return "release"
    if _IN_PART.get(item.path) == item.originalname:
        return "quick"
    is_listed = item.path in _WHOLE or not _uses_list(item.config)
    return "quick" if is_listed and not item.get_closest_marker("full") else "slow"
