"""Every twin, with the harm on plain Celery and Django, and with Sekali."""

from collections.abc import Callable
from typing import NamedTuple

from tests.differential.twins.harm import Harm
from tests.differential.twins.scenarios import (
    cache,
    deploys,
    leases,
    lost_workers,
    options,
    outages,
    readme,
    requests,
    stock,
    transactions,
)
from tests.differential.twins.scenarios.faults import (
    cold_shutdown,
    database_restart,
    kill,
    redis_restart,
)


class Twin(NamedTuple):
    scenario: Callable
    #: None if the scenario brings its own fault.
    fault: Callable | None
    plain: Harm
    sekali: Harm
    #: Without its guard, Sekali does worse than the plain twin; see ``project/apps.py``.
    is_control: bool = False
    #: Why Sekali may do worse here.
    exception: str = ""
    #: The scenario waits for a real time-out or restarts PostgreSQL, so CI's sample leaves it out.
    is_long: bool = False

    @property
    def feature(self):
        return self.scenario.__module__.rpartition(".")[2]

    @property
    def name(self):
        functions = filter(None, [self.scenario, self.fault])
        return "-".join([self.feature, *(function.__name__ for function in functions)])

    def __call__(self, site):
        return self.scenario(site, self.fault) if self.fault else self.scenario(site)


def twins(scenario, *faults, **columns):
    return [Twin(scenario, fault, **columns) for fault in faults or [None]]


# The named exceptions

ATOMIC_ALLOWS_RERUN = """`atomic` declares that a task may run again. The rerun saves the rows that
plain Celery loses, and repeats what the task did outside the database."""

OTHER_TOKEN_IS_REFUSED = """Without a user or `scope=`, nothing tells another client from a
refreshed token. Running the view could repeat its work, and the stored response could be another
client's, so the request gets 409."""

UNSTORED_SUCCESS_IS_DEAD = """Only the database can make a call done. If a success has reached only
the result backend, the chain goes on without its errback, but a dead letter remains, which says
that the function has finished."""

SILENT_WORKER_RUNS_BOTH = """Nobody can tell a silent worker from a dead one, after which projects
need their errbacks. Without a stored result, or after a freeze, both the link and the errback can
run. Plain Celery runs no errback, even if the whole worker has died."""

UNSTORED_CALL_IS_REFUSED = """A `delay()` that returns has stored its call, so it raises while the
database is down, even if the task needs no database. The caller knows that nothing was accepted.
`sekali=False` lets such a task go out."""

LOST_LEASE_ROLLS_BACK = """A transaction holds its lease until the commit, and rolls back if the
lease is lost, since another holder may have read the old rows. redis-py's lock has ended by then,
which loses updates without any fault; see `lock_ends_before_commit`."""

LOST_LEASE_REPEATS = """An atomic task that has lost its lease rolls back and runs again, so that it
loses no update. A row lock doesn't depend on Redis, and is the better choice for one row."""

OTHER_CLIENTS_RESEND = """After a lost lease the status stays 503, which programs rely on. The
response invites no repeat, but a client that resends every 5xx repeats what the view did outside
the database."""

LOOP_IS_REFUSED = """A loop calls its task as a function, which `sekali=` doesn't reach. So
`chunks()` raises for an `atomic` task, instead of running the task without its transaction."""

DEEP_ARGUMENT_IS_REFUSED = """An argument of about 500 levels crashes a prefork worker, and a stored
call would crash every next worker too. The limit of 200 levels leaves room for Sekali's own code,
and so refuses some arguments that plain Celery can run."""

BROKEN_TRANSACTION_FAILS = """Django silently rolls back after a caught database error. Nothing
tells whether the task had written before, so an atomic task fails unless it has asked for the
rollback."""

FIFO_WAITS_FOR_OPERATOR = """`fifo` promises an order, which a replay would break if later calls had
run. So they wait until the dead letter is replayed or discarded. `on_dead="continue"` runs them."""

TERMINATE_WAITS_FOR_COMMIT = """Workers can't take a revocation back, so they hear of it only after
the commit; see `revoke_and_rollback`. A running task goes on until then."""

OTHER_DEPLOYMENT_IS_REFUSED = """Nothing tells another service from another environment on the same
broker, whose own worker runs the call too. So a stored call without a row in the worker's database
becomes a dead letter there. The sender names such a task in `exclude=`."""

NONE = Harm()
LOST_WORKER = kill, cold_shutdown

# fmt: off
TABLE = [
    *twins(readme.resend,
           plain=Harm(repeated=2), sekali=NONE),
    *twins(readme.during_payment, kill,
           plain=Harm(lost=1, failed=1), sekali=NONE),
    *twins(readme.broker_loses_call,
           plain=Harm(lost=2, failed=1), sekali=NONE, is_long=True),
    *twins(readme.error_outlasts_retries,
           plain=Harm(lost=2, failed=1), sekali=NONE, is_long=True),

    *twins(lost_workers.mail, *LOST_WORKER,
           plain=Harm(failed=1), sekali=Harm(failed=1), is_control=True),
    *twins(lost_workers.loop_of_mails, *LOST_WORKER,
           plain=Harm(lost=2, failed=1), sekali=Harm(lost=2, failed=1), is_control=True),
    *twins(lost_workers.periodic_sweep, *LOST_WORKER,
           plain=Harm(repeated=1, failed=1), sekali=Harm(repeated=1, failed=1), is_control=True),
    *twins(lost_workers.atomic_import, *LOST_WORKER,
           plain=Harm(lost=3, failed=1), sekali=NONE),
    *twins(lost_workers.import_with_acks_late, *LOST_WORKER,
           plain=NONE, sekali=NONE),
    *twins(lost_workers.atomic_import_that_mails, kill,
           plain=Harm(lost=3, failed=1), sekali=Harm(repeated=1), exception=ATOMIC_ALLOWS_RERUN),
    *twins(lost_workers.atomic_import, database_restart,
           plain=Harm(lost=3, failed=1), sekali=NONE, is_long=True),
    *twins(lost_workers.charge_without_database, is_long=True,
           plain=NONE, sekali=Harm(failed=1), exception=UNSTORED_SUCCESS_IS_DEAD),
    *twins(lost_workers.charge_without_database_or_result, is_long=True,
           plain=NONE, sekali=Harm(repeated=1, failed=1), exception=SILENT_WORKER_RUNS_BOTH),
    *twins(lost_workers.declined_charge_without_database, is_long=True,
           plain=Harm(failed=1), sekali=Harm(failed=1)),
    *twins(lost_workers.charge_without_broker_or_database, is_long=True,
           plain=Harm(repeated=1), sekali=NONE),
    *twins(lost_workers.frozen_charge, is_long=True,
           plain=NONE, sekali=Harm(repeated=1, failed=1), exception=SILENT_WORKER_RUNS_BOTH),

    *twins(outages.call_from_view, is_long=True,
           plain=NONE, sekali=Harm(lost=1, failed=1), exception=UNSTORED_CALL_IS_REFUSED),
    *twins(outages.call_from_task, is_long=True,
           plain=NONE, sekali=NONE),
    *twins(outages.link_needs_database, is_long=True,
           plain=Harm(lost=1, failed=1), sekali=NONE),

    *twins(options.repeatable_task_in_chunks, kill,
           plain=Harm(lost=2, failed=1), sekali=NONE),
    *twins(options.atomic_task_in_chunks,
           plain=NONE, sekali=Harm(lost=1, failed=1), exception=LOOP_IS_REFUSED),
    *twins(options.deeply_nested_argument,
           plain=NONE, sekali=Harm(lost=1, failed=1), exception=DEEP_ARGUMENT_IS_REFUSED),
    *twins(options.atomic_task_from_celery_call, kill,
           plain=Harm(lost=3, failed=1), sekali=NONE),

    *twins(deploys.new_argument, is_long=True,
           plain=Harm(lost=1, failed=1), sekali=NONE),
    *twins(deploys.link_to_new_task, is_long=True,
           plain=Harm(lost=1, failed=1), sekali=NONE),
    *twins(deploys.call_of_another_service, is_long=True,
           plain=NONE, sekali=Harm(lost=1, failed=1), exception=OTHER_DEPLOYMENT_IS_REFUSED),
    *twins(options.call_behind_dead_letter,
           plain=Harm(lost=1, failed=1), sekali=Harm(lost=2, failed=2),
           exception=FIFO_WAITS_FOR_OPERATOR),

    *twins(transactions.caught_duplicate,
           plain=NONE, sekali=Harm(failed=1), exception=BROKEN_TRANSACTION_FAILS),
    *twins(transactions.call_from_event_loop,
           plain=Harm(repeated=1, failed=1), sekali=Harm(failed=1)),
    *twins(transactions.revoke_and_rollback, is_long=True,
           plain=Harm(lost=1, failed=2), sekali=Harm(failed=1)),
    *twins(transactions.terminate_before_commit,
           plain=NONE, sekali=Harm(repeated=1), exception=TERMINATE_WAITS_FOR_COMMIT),

    *twins(leases.lease_on_task,
           plain=NONE, sekali=NONE),
    *twins(leases.lease_on_helper,
           plain=NONE, sekali=NONE, is_control=True),
    *twins(leases.debounce,
           plain=NONE, sekali=NONE, is_control=True),
    *twins(leases.debounced_holder, kill,
           plain=Harm(failed=1), sekali=Harm(failed=1)),
    *twins(leases.opposite_orders_in_tasks,
           plain=Harm(lost=2, failed=1), sekali=NONE),
    *twins(leases.opposite_orders_in_views,
           plain=Harm(lost=2, failed=1), sekali=Harm(lost=2, failed=1)),
    *twins(leases.lock_ends_before_commit,
           plain=Harm(lost=1), sekali=NONE),
    *twins(leases.work_outlasts_ttl,
           plain=Harm(lost=1, failed=1), sekali=NONE, is_long=True),
    *twins(leases.long_wait_for_holder,
           plain=NONE, sekali=NONE, is_control=True),
    *twins(leases.lone_holder, redis_restart,
           plain=Harm(failed=1), sekali=NONE),
    *twins(leases.lone_helper, redis_restart,
           plain=Harm(failed=1), sekali=Harm(failed=1)),
    *twins(leases.atomic_holder_that_mails, redis_restart,
           plain=NONE, sekali=Harm(repeated=1), exception=LOST_LEASE_REPEATS),
    *twins(leases.holder_and_rival, redis_restart,
           plain=Harm(lost=1, failed=1), sekali=Harm(lost=1, failed=1)),
    *twins(leases.atomic_holder_and_rival, redis_restart,
           plain=NONE, sekali=NONE),
    *twins(leases.view_in_its_lock, redis_restart,
           plain=Harm(lost=1, failed=1), sekali=Harm(lost=1, failed=1)),
    *twins(leases.view_after_its_lock, redis_restart,
           plain=NONE, sekali=Harm(lost=1, failed=1), exception=LOST_LEASE_ROLLS_BACK),
    *twins(leases.client_resends_any_5xx, redis_restart,
           plain=NONE, sekali=Harm(repeated=1, failed=1), exception=OTHER_CLIENTS_RESEND),

    *twins(cache.rejected_token,
           plain=Harm(failed=1), sekali=Harm(failed=1), is_control=True),
    *twins(cache.task_reads_own_change,
           plain=NONE, sekali=NONE, is_control=True),
    *twins(cache.constant_invalidation,
           plain=NONE, sekali=NONE, is_long=True),
    *twins(cache.slow_reader,
           plain=Harm(stale=1), sekali=NONE),
    *twins(cache.restart_with_older_snapshot,
           plain=Harm(stale=1), sekali=NONE),
    *twins(cache.change_during_restart,
           plain=Harm(failed=1, stale=1), sekali=NONE),

    *twins(requests.resend,
           plain=Harm(repeated=1), sekali=NONE),
    *twins(requests.resend_with_refreshed_token,
           plain=Harm(repeated=1), sekali=Harm(failed=1), exception=OTHER_TOKEN_IS_REFUSED),
    *twins(requests.two_clients,
           plain=NONE, sekali=Harm(lost=1, failed=1), exception=OTHER_TOKEN_IS_REFUSED),
    *twins(requests.two_clients_and_refreshed_token_with_scope,
           plain=Harm(repeated=1), sekali=NONE),

    *twins(stock.calls_for_one_product,
           plain=NONE, sekali=NONE),
    *twins(stock.during_request, *LOST_WORKER,
           plain=Harm(lost=1, failed=1), sekali=NONE),
    *twins(stock.before_invalidation, *LOST_WORKER,
           plain=Harm(failed=1, stale=1), sekali=NONE),
    *twins(stock.during_request, redis_restart,
           plain=Harm(failed=1), sekali=NONE),
    *twins(stock.during_request, database_restart,
           plain=NONE, sekali=NONE, is_long=True),
    *twins(stock.before_invalidation, database_restart,
           plain=NONE, sekali=NONE, is_long=True),
    *twins(stock.call_while_redis_is_down,
           plain=Harm(lost=1, failed=1), sekali=NONE),
    *twins(stock.broker_loses_call,
           plain=Harm(lost=1, failed=1), sekali=NONE, is_long=True),
    *twins(stock.outage_outlasts_retries,
           plain=Harm(lost=6, failed=6), sekali=NONE, is_long=True),
    *twins(stock.trial_waits_for_lease,
           plain=NONE, sekali=NONE),
    *twins(stock.during_trial, *LOST_WORKER,
           plain=Harm(lost=1, failed=1), sekali=NONE, is_long=True),
    *twins(stock.during_trial, redis_restart,
           plain=Harm(failed=1), sekali=NONE),
]
# fmt: on
