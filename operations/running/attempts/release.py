"""Cleans up after a claim: releases its lease, and wakes workers for the resource's next calls."""

import hashlib
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

import locks
from locks.leases.backends.interface import HeldLease
from operations.calling.broker.waking import wake
from operations.formats import celery_kinds
from operations.formats.choices import State
from operations.observability import logs
from operations.observability.crashpoints import crash_point
from operations.running.attempts import unseen_commits
from operations.store.claiming import claims
from operations.store.ending.ending_types import Failure
from operations.store.ending.rescue import Rescued
from operations.store.waiting.messages import Envelope

log = logs.get_logger(__name__)


class WorkerLost(Exception):
    """Stands for a lost worker in the log, since sentry-sdk 3 reports only logged exceptions."""


def lease_owner(id: uuid.UUID, claimed_by: str) -> str:
    """Return the owner token for a claim's lease.

    The token names the call and its claim, so that whoever rescues the call can release the lease.
    """
    return f"{id}:{claimed_by}"


def call_prefix(id: uuid.UUID) -> str:
    """Return the start of the owner token of each lease that the call's own code takes."""
    return hashlib.sha256(id.bytes).hexdigest()[:12]


@contextmanager
def logging_outage(event: str) -> Iterator[None]:
    """Log and suppress ``LeaseUnavailable`` in the block.

    Continuing is safe, because the claim is stored in the call's row, and a lease expires by
    itself.
    """
    try:
        yield
    except locks.LeaseUnavailable as error:
        log.warning(event, extra={"reason": str(error)})


def release_resource(resource: str, id: uuid.UUID, claimed_by: str) -> None:
    """Release the lease that another process has taken for a call's resource."""
    if resource:
        with logging_outage("lease_not_released"):
            locks.release(resource, lease_owner(id, claimed_by))


def publish_woken(woken: Sequence[Envelope]) -> None:
    """Wake workers for calls that have waited for a resource."""
    if woken:
        crash_point("woken.chosen")
        wake(woken)


def complete_rescue(
    rescued: Sequence[Rescued], woken: list[Envelope], publish: Callable[[list[Envelope]], None]
) -> None:
    """Release the leases of a dead or stopped process, and publish the calls that waited."""
    for operation in rescued:
        crash_point("rescue.committed")
        if operation.failure and operation.state == State.DEAD:
            log_fatal_loss(operation.id, operation.kind, operation.request_id, operation.failure)
        with logs.operation_context(
            operation.id,
            kind=operation.kind,
            request_id=operation.request_id,
            idempotency_key=operation.idempotency_key,
            resource=operation.resource,
        ):
            log.warning("operation_rescued", extra={"state": operation.state.value})
            unseen_commits.invalidate_for_lost(operation.id, operation.kind)
            release_resource(operation.resource, operation.id, operation.claimed_by)
    if woken:
        publish(woken)


def log_fatal_loss(
    id: uuid.UUID, kind: str, request_id: str, failure: Failure, error: BaseException | None = None
) -> None:
    """Log an error for a dead letter that the call's own process could not report.

    :param error: the cause, unless that process is gone
    """
    if error is None:
        error = WorkerLost(f"A call of {celery_kinds.task_name(kind)} has become a dead letter.")
    fields = {"signature": failure.signature, "reason": failure.message}
    with logs.operation_context(id, kind=kind, request_id=request_id):
        log.error("attempt_failed", exc_info=error, extra=fields)


def operation_is_running(lease: HeldLease) -> str | None:
    """Return why an operator must not release this lease by force, or None."""
    text, _, claimed_by = lease.owner.partition(":")
    try:
        id = uuid.UUID(text)
    except ValueError:
        return None  # the lease does not belong to a call
    return f"Operation {id} is running under it." if claims.is_running(id, claimed_by) else None
