"""An attempt at a ``DurableTask`` on ``sekali_worker``."""

from contextlib import ExitStack
from functools import partial
from typing import Any

from celery import states
from celery.app.task import Context
from django.db import transaction

from locks import LeaseLost
from operations.attempts.claim import Claim
from operations.attempts.endings import Decided
from operations.celery.caller.on_commit import store_calls_on_commit
from operations.celery.calls.running import Run, delivered, has_backend, ignores_result, run_of
from operations.celery.child import tracing
from operations.celery.child.lost_work import LossWatch
from operations.celery.child.run_endings import ending_of_run
from operations.celery.tasks import unawaited
from operations.states.ending_types import Done
from sekali.conf import conf


def run(task: Any, claim: Claim) -> Done:
    """Make one attempt at a ``DurableTask``.

    Only an atomic task needs more than ``tracing.run()``.

    :raises Decided: the task has failed, or has asked for a retry
    """
    # Use a transaction around the task and its handlers only on ``sekali_worker``. ``delivered`` is
    # set in a ``celery worker``, which may receive a call that was stored before
    # ``make_durable()``, and runs it in its usual way.
    if claim.kind.atomic and not delivered.get():
        try:
            return tracing.run(task, claim, _run_in_transaction)
        except LeaseLost as error:  # from the commit of a call that may not run again
            raise Decided(error) from error
    return tracing.run(task, claim)


def _run_in_transaction(this: Run, args: Any, kwargs: Any) -> Done:
    """Run an atomic task in one transaction with its handlers, such as ``on_success()``."""
    claim, task = this.claim, this.task
    if returned := tracing.kept_returned(this):
        request = Context(this.request, args=args, kwargs=kwargs)
        stores = not ignores_result(task, this.request)
        this.success = partial(task.backend.mark_as_done, request.id, returned[0], request, stores)
        _report_success(this)
        return ending_of_run(this, returned[0])
    if has_backend(task):
        _postpone_success(task.backend)
    ending: Done | Decided
    with claim.fenced():
        with ExitStack() as this.savepoint:
            this.savepoint.enter_context(transaction.atomic())
            with LossWatch(this).watching() as losses:
                this.call_in_savepoint = losses.call
                value = tracing.trace_task(this, args, kwargs, None)
            # A handler such as ``on_success()`` may have caught an error too.
            if error := losses.judge():
                raise Decided(error) from error
        # Store the task's ``delay_on_commit()`` calls now, so that its outcome lists them as
        # children.
        store_calls_on_commit(claim.session.db)
        try:
            ending = ending_of_run(this, value)
        except Decided as decided:
            # Raise this only after the commit, so that the writes of handlers such as
            # ``on_failure()`` stay.
            ending = decided
            if this.state == states.IGNORED and not this.will_run_again:
                tracing.keep_returned(this, [])
        else:
            if this.success:
                tracing.keep_returned(this, [value])
            else:
                claim.requested_end = ending
    if isinstance(ending, Decided):
        raise ending
    _report_success(this)
    return ending


def _postpone_success(backend: Any) -> None:
    """Make the backend record the success of an atomic task only after the commit.

    The backend must not show a success before its changes are visible.
    """
    if hasattr(backend.mark_as_done, "postpones"):
        return
    original = backend.mark_as_done

    def mark_as_done(
        task_id: str, result: Any, request: Any = None, store_result: bool = True, **options: Any
    ) -> None:
        write = partial(original, task_id, result, request, store_result, **options)
        this = run_of(task_id)
        if this is None or this.savepoint is None or this.reporting.report:
            write()
            return
        unawaited.refuse(task_id, result)
        # Encode the result now, so that a value which the backend can't store fails the task, as in
        # Celery.
        if store_result:
            backend.encode(backend.prepare_value(result))
        this.success = write

    mark_as_done.postpones = True  # type: ignore[attr-defined]
    backend.mark_as_done = mark_as_done


def _report_success(this: Run) -> None:
    try:
        if this.success:
            this.success()
    # The task has committed, so retry instead of failing. The next attempt only reports the stored
    # result.
    except Exception as error:
        raise Decided(error, retry_in=conf.SEKALI_CLAIM_TTL) from error
