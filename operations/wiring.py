"""Hands Django and the lower layers the functions of higher ones, without importing those yet.

``apps.py`` can't have lazy imports, because Django reads each of its names.
"""

import sys
from functools import cache

from django.core.checks import Tags, register

from locks.leases import forced_release, holding_calls
from operations.calling import current_claim
from operations.calling.broker import waking
from operations.operators.diagnostics import checks
from operations.running.dispatch import duties
from operations.store.database import forks
from sekali import lazy, redis_use
from sekali.conf import conf
lazy from operations.api.checks import check_views
lazy from operations.celery.child.task_claim import claim_of
lazy from operations.celery.tasks.discovery import declare_at_start
lazy from operations.engine.broker import selection
lazy from operations.operators.bulk_actions.progress import advance_due
lazy from operations.operators.controls import forced_releases
lazy from operations.operators.controls.needed_servers import leased_resources, uses_redis
lazy from operations.operators.dead_letters.groups import count_changes
lazy from operations.operators.diagnostics.figures.lease_holders import calls_holding
lazy from operations.running.attempts.release import operation_is_running


def connect_broker() -> None:
    waking.send = lazy.function(lambda: selection.wake)


@cache  # ``ready()`` may run again, and would register new proxies
def register_checks() -> None:
    for check in checks.ALL:
        register(check, checks.TAG)
    register(checks.check_deployed_database, checks.TAG, deploy=True)
    for check in checks.OF_PROJECT:
        register(check, Tags.compatibility)
    register(lazy.function(lambda: check_views), Tags.urls)


def connect_layers() -> None:
    forks.watch()
    forced_release.register_guard(lazy.function(lambda: operation_is_running))
    forced_release.record = lazy.function(lambda: forced_releases.record)
    holding_calls.find = lazy.function(lambda: calls_holding)
    current_claim.claim_of = lazy.function(lambda: claim_of)
    redis_use.is_used = lazy.function(lambda: uses_redis)
    redis_use.leased_resources = lazy.function(lambda: leased_resources)
    duties.before_round = lazy.function(lambda: advance_due)
    duties.after_round = lazy.function(lambda: count_changes)
    duties.add("operations.store.controls.pauses.end_due", every=1)
    duties.add("operations.store.controls.pauses.lift_rates", every=5)
    if conf.SEKALI_NOTIFY:
        duties.add("operations.operators.diagnostics.notifications.rounds.start", every=10)


def declare_celery_tasks() -> None:
    """Register the project's Celery tasks, if the project has imported Celery.

    Any other project has no tasks, and is spared the import.
    """
    if "celery.app" in sys.modules:
        declare_at_start()
