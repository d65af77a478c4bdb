"""Deletes rows whose calls are waiting, retrying or running."""

from concurrent.futures import ThreadPoolExecutor
from itertools import count

import httpx
from django.apps import apps
from django.contrib.auth.models import User
from django.db import OperationalError, connection, transaction
from drills import moments
from drills.faults import begin, calls, drain, outcome
from drills.situations import failing, in_thread, meanwhile
from drills.stories import column
from tenants.models import Payout, Report, Tenant
from tenants.tasks import create_report, delete_tenant, lock_tenant


@transaction.atomic
def _delete_rows(recipe):
    """Give up if a running call has locked one of the rows."""
    with connection.cursor() as cursor:
        cursor.execute("SET LOCAL lock_timeout = '10ms'")
        for model in apps.all_models[recipe].values():
            cursor.execute(f"DELETE FROM {model._meta.db_table}")
    User.objects.filter(username=recipe).delete()


def _dead_tasks():
    return sorted(kind.rpartition(".")[2] for kind in calls("dead"))


def _finish(recipe):
    return {"dead": _dead_tasks(), "pending": calls("pending"), "result": outcome(recipe)["result"]}


def before_each_call(recipe, *, retrying):
    """Run the story once for each of its steps, and delete the rows while that step waits."""
    runs = []
    while True:
        begin(recipe)()
        for _ in runs:
            drain(once=True)
        if not calls("pending"):
            return runs
        if retrying:
            with moments.listening(_lose_connection):
                drain(once=True)
        _delete_rows(recipe)
        drain()
        runs.append(_finish(recipe))


def _lose_connection(app, kind):
    raise OperationalError("from the drill")


def at_each_moment(recipe):
    """Run the story once for each of its tasks' moments, and delete the rows there."""
    runs = []
    while run := _delete_once(recipe, len(runs)):
        runs.append(run)
    return runs


def _delete_once(recipe, position):
    begin(recipe)()
    positions, errors = count(), []

    def delete(app, kind):
        if app == recipe and next(positions) == position:
            with ThreadPoolExecutor() as pool:
                errors.append(pool.submit(in_thread, lambda: _delete_rows(recipe)).result())

    with moments.listening(delete):
        drain()
    assert set(errors) <= {None, "OperationalError"}, errors
    return errors and _finish(recipe)


def product_during_an_outage():
    begin("stock")()
    _delete_rows("stock")
    with failing("request", httpx.ReadTimeout):
        drain()
    return _dead_tasks()


def _new_tenant():
    begin()
    return Tenant.objects.create(name="leaving").pk


def _remains():
    return [Tenant.objects.count(), Report.objects.count(), calls("pending", "dead")]


def tenant_with_a_retrying_and_a_waiting_call():
    pk = _new_tenant()
    create_report.delay(pk, "2030-01")
    with failing("write", OperationalError):
        drain(once=True)
    create_report.delay(pk, "2030-02")
    assert len(calls("pending")) == 2
    delete_tenant(pk)
    drain(crash="writes")
    return _remains()


def tenant_with_a_running_call(moment):
    """Return the error of the deletion, if any, and what remains."""
    pk = _new_tenant()
    create_report.delay(pk, "2030-01")
    with meanwhile(moment, lambda: delete_tenant(pk)) as error:
        drain()
    return [error(), *_remains()]


def row_saved_while_a_call_holds_its_tenant():
    """Return the error of a request that doesn't wait for locks, if any."""
    pk = _new_tenant()

    @transaction.atomic
    def save():
        with connection.cursor() as cursor:
            cursor.execute("SET LOCAL lock_timeout = '10ms'")
        Payout.objects.create(tenant_id=pk)

    with transaction.atomic(), ThreadPoolExecutor() as pool:
        lock_tenant(pk)
        return pool.submit(in_thread, save).result()


def tenant_with_payouts(*statuses):
    pk = _new_tenant()
    for status in statuses:
        Payout.objects.create(tenant_id=pk, status=status)
    error = in_thread(lambda: delete_tenant(pk))
    return [error, Tenant.objects.count(), column(Payout, "status")]
