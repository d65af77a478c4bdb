"""*Settles* an attempt, that is, stores its outcome: running → done, failed, dead or pending."""

import json
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

from operations.errors import ClaimLost
from operations.formats.celery_kinds import CELERY_PREFIX
from operations.formats.choices import Category, Outcome, State
from operations.observability.stored_text import RETRY_TRACEBACK_LIMIT
from operations.store.claiming.claimed_row import ClaimedRow
from operations.store.claiming.next_up import wake_on_commit, waking, woken
from operations.store.database import Aborted, Pipelined, Runner, execute, fetch_last, run_prepared
from operations.store.database.prepared import Statement
from operations.store.ending import operation_errors, unreported
from operations.store.ending.ending_types import Dead, Done, Refusal, Retry
from operations.store.running.task_payloads import ERASE_STEPS
from operations.store.shared_sql import (
    AFTER_DELAY,
    CLAIM_IS_HELD,
    INSERT_ATTEMPTS,
    INSERT_DEAD_LETTERS,
    INVALIDATE,
    KEEP_KEYS,
    LOST,
    batch_parameters,
    claim_parameters,
    failure_parameters,
    for_a_batch,
    invalidation_parameters,
)
from operations.store.waiting.messages import Envelope
from sekali import hidden_text

#: True if ``forget()`` was called during this attempt, so the result must not be stored. The caller
#: has already read that result from Celery's result backend.
_IS_FORGOTTEN = "result_until >= started_at"
#: The payload, without ``sekali_returned`` once the call is done. An atomic Celery task keeps its
#: return value there until then.
_KEPT_PAYLOAD = f"""CASE
    WHEN %(state)s = 'done' AND starts_with(kind, '{CELERY_PREFIX}')
     AND payload -> 'celery' ? 'sekali_returned'
    THEN payload #- '{{celery,sekali_returned}}' ELSE payload END"""
_PAYLOAD = f"COALESCE(%(payload)s::jsonb, {_KEPT_PAYLOAD})"
#: Stores the outcome. ``losses`` counts consecutive lost workers, so a retry resets it. The
#: subquery for ``ready_at`` sees the row as it was before this statement.
_FREED = f"""
WITH freed AS (
    UPDATE operations_operation AS o
    SET state = %(state)s,
        claimed_by = '',
        version = version + 1,
        result = CASE WHEN {_IS_FORGOTTEN} THEN NULL ELSE %(result)s::jsonb END,
        returned = CASE WHEN {_IS_FORGOTTEN} THEN NULL ELSE %(returned)s END,
        result_until = CASE WHEN {_IS_FORGOTTEN} THEN result_until
            ELSE statement_timestamp() + %(keep_result)s::float8 * interval '1 second' END,
        payload = CASE WHEN %(quoted)s::jsonb IS NULL THEN {_PAYLOAD}
            ELSE jsonb_set({_PAYLOAD}, '{{celery,sekali_quoted}}', %(quoted)s::jsonb) END,
        validated = CASE WHEN %(payload)s::jsonb IS NULL THEN validated ELSE '' END,
        error = %(error)s::jsonb,
        effects_began = effects_began OR %(effects)s,
        bugs = bugs + %(bug)s,
        losses = CASE WHEN %(ended)s THEN losses ELSE 0 END,
        deferred_since = NULL, deferred_for = NULL,
        deferred_why = CASE WHEN %(ended)s THEN '' ELSE deferred_why END,
        sent_at = CASE WHEN %(ended)s THEN sent_at END,
        not_before = CASE WHEN %(ended)s THEN not_before ELSE {AFTER_DELAY} END,
        due_at = CASE WHEN NOT %(ended)s THEN {AFTER_DELAY} END,
        finished_at = CASE WHEN %(ended)s THEN statement_timestamp() END
    WHERE {CLAIM_IS_HELD}
    RETURNING id, kind, resource, seq, state, epoch, attempts, created_at, started_at,
        %(claimed_by)s AS worker, %(queued_at)s::timestamptz AS queued_at,
        statement_timestamp() AS last_processed_at,
        CASE WHEN %(ended)s THEN not_before
            ELSE (SELECT not_before FROM operations_operation WHERE id = o.id) END AS ready_at
)"""
_WITH_HISTORY = f"{_FREED}, attempt AS ({INSERT_ATTEMPTS})"
_SETTLED = f"""{_WITH_HISTORY}, kept_key AS (
    {KEEP_KEYS}
), invalidation AS (
    {INVALIDATE}
)"""
SETTLE = f"{_SETTLED} SELECT FROM freed"
_ABORT_IF_LOST = f"SELECT operations_abort('{LOST}') WHERE NOT EXISTS (SELECT FROM freed)"
SETTLE_LAST = f"{_SETTLED} {_ABORT_IF_LOST}"
#: The same two for a call without an idempotency key or cache keys. PostgreSQL would open those
#: tables and their indexes, even to write nothing.
SETTLE_SHORT = f"{_FREED} {INSERT_ATTEMPTS}"
SETTLE_SHORT_LAST = f"{_WITH_HISTORY} {_ABORT_IF_LOST}"
#: Also inserts the dead letter. This statement is separate from ``SETTLE``, because the triggers on
#: the table of dead letters run even when an INSERT adds no row.
SETTLE_DEAD = f"{_SETTLED}, letter AS ({INSERT_DEAD_LETTERS}) SELECT FROM freed"
#: Erases the results of a task's steps in the statement that ends the call. Erasing them earlier
#: would take them from a later attempt that may still have to resume.
_ERASE_STEPS = ERASE_STEPS.format(ids="ARRAY(SELECT id FROM freed)")


def settle(
    claim: ClaimedRow,
    ending: Done | Refusal | Retry | Dead,
    *,
    retention: timedelta,
    invalidated: Sequence[str] = (),
    details: dict[str, Any] | None = None,
    is_last: bool = False,
    has_steps: bool = False,
    may_have_key: bool = True,
    next_claim: Callable[[], Pipelined | None] | None = None,
    run: Runner = run_prepared,
) -> list[Envelope]:
    """End the attempt, write its history, and wake the next call on its resource.

    :param retention: how long the idempotency key is kept after the call has ended
    :param invalidated: cache keys to record as invalidated
    :param details: further data for the attempt's history
    :param is_last: no statement follows in this transaction, so it may commit at once
    :param has_steps: this is a Celery task with steps, whose results are erased with its arguments
    :param may_have_key: pass False if no idempotency key names the call, for a shorter statement
    :param next_claim: returns the worker's next claim, to send with that commit. If the call has a
        resource, the statement that wakes the resource is sent instead, since it may change which
        call is next
    :param run: runs the statement, except for a batch or with ``is_last``
    :returns: messages to publish after the commit
    :raises ClaimLost: the claim is lost, and the transaction must be rolled back
    """
    # Keep a retry's traceback in the history. A dead call has its traceback in the dead letter.
    if isinstance(ending, Retry) and ending.failure.traceback:
        details = {
            **(details or {}),
            "traceback": ending.failure.traceback[-RETRY_TRACEBACK_LIMIT:],
        }
    parameters = {
        **claim_parameters(claim),
        "queued_at": claim.queued_at,
        "retention": retention,
        "details": json.dumps(details) if details else None,
        **_ending_parameters(ending),
        **invalidation_parameters(invalidated),
    }
    statement = _statement(ending, has_steps=has_steps)
    is_short = statement is SETTLE and not (may_have_key or invalidated)
    if claim.others:
        _settle_batch(claim, ending, statement, parameters)
    elif is_last and statement is SETTLE:
        pipelined = None
        if next_claim:
            pipelined = Pipelined(waking([claim.resource])) if claim.resource else next_claim()
        try:
            fetch_last(SETTLE_SHORT_LAST if is_short else SETTLE_LAST, parameters, pipelined)
        except Aborted:
            raise ClaimLost(claim.id) from None
        if claim.resource and pipelined and pipelined.rows is not None:
            return woken(pipelined.rows)
    elif not run(Statement(SETTLE_SHORT if is_short else statement, parameters)).row_count:
        raise ClaimLost(claim.id)
    return wake_on_commit([claim.resource])


def _statement(ending: Done | Refusal | Retry | Dead, *, has_steps: bool) -> str:
    if isinstance(ending, Dead):
        return SETTLE_DEAD
    further = []
    if has_steps and isinstance(ending, Done | Refusal) and ending.payload:
        further.append(_ERASE_STEPS)
    if isinstance(ending, Done) and ending.unreported:
        further.append(f"unreported AS ({unreported.INSERT})")
    return f"{_SETTLED}, {', '.join(further)} SELECT FROM freed" if further else SETTLE


def _settle_batch(
    claim: ClaimedRow, ending: Done | Refusal | Retry | Dead, statement: str, shared: dict[str, Any]
) -> None:
    """End all items of a batch in the same way, each with its own result."""
    results = [ending, *ending.others] if isinstance(ending, Done) else []
    own = batch_parameters(
        claim,
        result=(None if each.result is None else json.dumps(each.result) for each in results),
        returned=(each.returned for each in results),
        queued_at=(item.queued_at for item in claim.items),
    )
    statement = for_a_batch(statement, result="text", returned="text", queued_at="text")
    if execute(statement, shared | own) < len(claim.items):
        raise ClaimLost(claim.id)


def _ending_parameters(ending: Done | Refusal | Retry | Dead) -> dict[str, Any]:
    parameters: dict[str, Any] = {
        "result": None,
        "returned": None,
        "payload": None,
        "quoted": None,
        "keep_result": None,
        "error": None,
        "effects": False,
        "bug": 0,
        "ended": True,
        "delay": 0.0,
        "category": "",
        "dependency": "",
        "error_type": "",
        "message": "",
        "traceback": "",
        "signature": "",
    }
    match ending:
        case Done(result, returned, payload, keep_result):
            parameters |= {
                "state": State.DONE,
                "outcome": Outcome.DONE,
                "result": None if result is None else json.dumps(result),
                "returned": returned,
                "payload": payload,
                "quoted": json.dumps(ending.quoted) if ending.quoted else None,
                "keep_result": keep_result,
                "effects": True,
            }
            if ending.unreported:
                parameters |= unreported.parameters(ending.unreported)
        case Refusal(code, detail, payload):
            parameters |= {
                "state": State.FAILED,
                "outcome": Outcome.REFUSED,
                "error": json.dumps(operation_errors.of_refusal(code, detail)),
                "error_type": code[:200] if hidden_text.is_code(code) else "Refused",
                "message": detail,
                "payload": payload,
            }
            if ending.retried:
                parameters |= {"outcome": Outcome.RETRY, **failure_parameters(ending.retried)}
        case Retry(failure, delay):
            parameters |= {
                "state": State.PENDING,
                "outcome": Outcome.RETRY,
                "ended": False,
                "delay": float(delay),
                "bug": int(ending.is_unexpected or failure.category == Category.BUG),
                **failure_parameters(failure),
            }
        case Dead(failure):
            parameters |= {
                "state": State.DEAD,
                "outcome": Outcome.DEAD,
                "error": json.dumps(operation_errors.of_failure(failure)),
                "bug": int(failure.category == Category.BUG),
                **failure_parameters(failure),
            }
    return parameters
