"""Rescues calls whose worker is gone: running → pending, or dead after too many such *losses*."""

import json
import uuid
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any

from operations.definitions import registry
from operations.formats.choices import Category, Outcome, State
from operations.observability.signature import signature
from operations.store.accepting import deployments
from operations.store.claiming import map_calls
from operations.store.claiming.claimed_row import ClaimedRow
from operations.store.claiming.next_up import wake_on_commit
from operations.store.database import execute, fetch_all, finds
from operations.store.ending import operation_errors
from operations.store.ending.ending_types import Failure
from operations.store.shared_sql import (
    CLAIM_IS_ALIVE,
    HALF_A_BATCH,
    INSERT_ATTEMPTS,
    INSERT_DEAD_LETTERS,
    RUNNING,
    failure_parameters,
    interruption_parameters,
    start_at,
)
from operations.store.waiting.messages import Envelope
from sekali.conf import conf

#: The suffix in the name of a threaded process, which runs many attempts at a time.
SHARED = ".threads"
#: A condition: the call's task allows no rerun. The process that notices a loss may have the code
#: of another deploy, so its own ``final_kinds`` decide only for a claim without a ``rerun_suffix``.
_IS_FINAL = """CASE split_part(claimed_by, '.', -1) WHEN 'once' THEN true WHEN 'rerun' THEN false
    ELSE kind = ANY(%(final_kinds)s::text[]) END"""


def rerun_suffix(kind_name: str, payload: Any) -> str:
    """Return the end of a ``claimed_by``, which says whether this process's task allows a rerun.

    The suffix follows the ``#``, so it is no part of the process's name.
    """
    kind = registry.find(kind_name)
    if not (kind and kind.task):
        return ""
    return ".rerun" if map_calls.deciding_reruns(kind, payload).reruns_lost else ".once"


@dataclass(frozen=True)
class Rescued:
    """A call whose worker is gone. The lease of the lost attempt may still be held."""

    id: uuid.UUID
    kind: str
    resource: str
    claimed_by: str
    state: State
    request_id: str
    idempotency_key: str
    #: How the attempt was lost. None if the call was only given back.
    failure: Failure | None = None


def _failure(category: Category, error_type: str, message: str) -> Failure:
    return Failure(
        category, error_type, message, signature=signature(category, error_type, message, "")
    )


WORKER_LOST = Failure(
    Category.WORKER_LOST,
    "WorkerLost",
    "The worker stopped unexpectedly while it was running this call.",
    # The signature is fixed, so that new dead letters are grouped with stored ones.
    signature="1085272ca50f5e1e3c50a0bebc071235e59b896cde69578694210e9ffdc1529b",
)
_CLAIM_EXPIRED = replace(
    WORKER_LOST,
    message="The worker's heartbeat stopped, and no signal or exit code was reported. Usually the "
    "whole worker was killed, for lack of memory or by a deploy, or could not reach the database.",
)
_STOPPED = replace(WORKER_LOST, message="The worker was stopped while it was running this call.")
#: Ends the message of a dead letter whose task allows no rerun.
_ADVICE = (
    " The call did not run again, and may have done none, some or all of its work. Check that "
    'before a replay. If the task is safe to repeat, give it sekali={"rerun_lost": True}. For '
    "django.tasks, put that option into the backend's OPTIONS."
)
NOT_RERUN = replace(WORKER_LOST, message=WORKER_LOST.message + _ADVICE)
_INSERT_LETTERS_WITH_ADVICE = INSERT_DEAD_LETTERS.replace(
    "%(message)s", "%(message)s::text || CASE WHEN is_final THEN %(advice)s ELSE '' END"
)
_TIMED_OUT = _failure(
    Category.TIMEOUT,
    "TimeLimitExceeded",
    "The attempt did not end within the operation's time_limit, and its process was killed.",
)

#: Selects the fields of ``Rescued``.
_RESCUED = """
SELECT id, kind, resource, worker AS claimed_by, state, request_id, COALESCE(
    (SELECT key FROM operations_idempotencyrecord WHERE operation_id = freed.id), ''
) AS idempotency_key
FROM freed
"""

#: Rescues the calls that ``process`` has claimed or, if that is NULL, those with expired claims.
#:
#: In a threaded process, another attempt may have caused the crash. Such a loss makes no call dead
#: and uses up no retry. The calls restart at random times, so that few meet the culprit twice.
#:
#: In a batch, any call may be to blame. The batch is split, and nothing is counted; see
#: ``batches``.
#:
#: If a call's task allows no rerun, any loss makes the call dead.
#:
#: ``IS TRUE`` keeps the planner on the primary key, or it would compare every pair of rows.
RESCUE = f"""
WITH lost AS (
    SELECT id, claimed_by, sent_at, epoch, not_before AS ready_at, losses,
        (batch_size > 1) IS TRUE AS in_batch,
        %(is_final)s OR {_IS_FINAL} AS is_final
    FROM operations_operation AS o
    WHERE {RUNNING} AND (
        starts_with(claimed_by, %(process)s)
        OR %(process)s::text IS NULL AND due_at <= statement_timestamp() AND NOT {CLAIM_IS_ALIVE}
            AND {deployments.IS_OURS}
            AND (statement_timestamp() < %(until)s::timestamptz) IS NOT FALSE
    ) AND (NOT %(only_final)s OR {_IS_FINAL}) IS TRUE
    ORDER BY due_at LIMIT %(limit)s FOR NO KEY UPDATE SKIP LOCKED
), judged AS MATERIALIZED (
    SELECT lost.*, is_shared,
        is_final OR NOT (is_shared OR in_batch) AND losses + 1 >= %(max_losses)s AS is_last,
        statement_timestamp() + is_shared::int * random() * %(spread)s * interval '1 second' AS next
    FROM lost, LATERAL (
        SELECT NOT (%(timed_out)s OR in_batch) AND strpos(claimed_by, '{SHARED}#') > 0 AS is_shared
    ) AS process
), freed AS (
    UPDATE operations_operation AS o
    SET state = CASE WHEN is_last THEN 'dead' ELSE 'pending' END,
        losses = o.losses + (NOT in_batch)::int,
        attempts = o.attempts - in_batch::int,
        batch_limit = CASE WHEN in_batch THEN {HALF_A_BATCH} ELSE o.batch_limit END,
        retry_base = o.retry_base + is_shared::int,
        claimed_by = '',
        version = o.version + 1,
        sent_at = NULL,
        {start_at("next")},
        due_at = CASE WHEN NOT is_last THEN next END,
        finished_at = CASE WHEN is_last THEN statement_timestamp() END,
        error = CASE WHEN is_last THEN %(error)s::jsonb END
    FROM judged AS lost
    WHERE o.id = lost.id AND (o.state = 'running' AND o.epoch = lost.epoch) IS TRUE
    RETURNING o.id, o.kind, o.resource, o.seq, o.state, o.epoch, o.attempts, o.started_at,
        o.request_id, lost.claimed_by AS worker, lost.sent_at AS queued_at,
        lost.ready_at, statement_timestamp() AS last_processed_at, is_final
), attempt AS (
    {INSERT_ATTEMPTS}
), letter AS (
    {_INSERT_LETTERS_WITH_ADVICE}
)
{_RESCUED}
"""

ANY_EXPIRED = f"""
SELECT FROM operations_operation AS o
WHERE state = 'running' AND due_at <= statement_timestamp() AND NOT {CLAIM_IS_ALIVE}
  AND {deployments.IS_OURS}
ORDER BY due_at LIMIT 1
"""


def any_expired() -> bool:
    """Return whether any claim has expired. This saves the milliseconds of planning ``RESCUE``."""
    return finds(ANY_EXPIRED, deployments.parameters())


def rescue_expired(until: datetime | None = None) -> tuple[list[Rescued], list[Envelope]]:
    """End the attempts whose claims were not renewed in time.

    :param until: do nothing if the database gets the statement later than this. Whatever has held
        up the statement may have held up the renewals too
    :returns: the rescued calls, and messages to publish
    """
    return _rescue(None, 500, _CLAIM_EXPIRED, until)


def rescue_claims_of(
    process: str, *, timed_out: bool = False, message: str = "", is_final: bool = False
) -> tuple[list[Rescued], list[Envelope]]:
    """End the attempts of a process that is dead.

    :param process: the process's name in ``claimed_by``. The name includes the start time, since a
        later process may get the same id. Pass a whole ``claimed_by`` to end only that attempt
    :param timed_out: the process was killed because an attempt exceeded its time limit
    :param message: how the process has ended otherwise, if that is known
    :param is_final: the calls become dead letters, even if other losses let them run again
    :returns: the rescued calls, and messages to publish
    """
    lost = replace(WORKER_LOST, message=message) if message else WORKER_LOST
    return _rescue(_prefix(process), 10_000, _TIMED_OUT if timed_out else lost, is_final=is_final)


_INTERRUPTED = interruption_parameters(_STOPPED.message)
_TERMINATED = interruption_parameters(
    "Remote control ended the attempt. The operation will be retried.", error_type="Terminated"
)

RETURN_CLAIMS = f"""
WITH held AS (
    SELECT id, claimed_by, sent_at, epoch, not_before AS ready_at FROM operations_operation
    WHERE {RUNNING} AND starts_with(claimed_by, %(process)s)
    FOR NO KEY UPDATE
), freed AS (
    UPDATE operations_operation AS o
    SET state = 'pending', claimed_by = '', version = o.version + 1, sent_at = NULL,
        attempts = o.attempts - 1, {start_at("statement_timestamp()")},
        due_at = statement_timestamp()
    FROM held WHERE o.id = held.id AND (o.state = 'running' AND o.epoch = held.epoch) IS TRUE
    RETURNING o.id, o.kind, o.resource, o.seq, o.state, o.epoch, o.started_at,
        o.request_id, held.claimed_by AS worker, held.sent_at AS queued_at, held.ready_at
), attempt AS (
    {INSERT_ATTEMPTS} WHERE %(is_recorded)s
)
{_RESCUED}
"""


def return_claims_of(process: str) -> tuple[list[Rescued], list[Envelope]]:
    """Make a process's claimed calls pending again, before their handlers have begun.

    No attempt is counted or recorded.

    :param process: the process's name in ``claimed_by``, with its start time
    :returns: the calls, and messages to publish
    """
    return _give_back(process, _INTERRUPTED, is_recorded=False)


def end_stopped_claims_of(
    process: str, *, revoked: bool = False
) -> tuple[list[Rescued], list[Envelope]]:
    """Make the calls of a process pending again, after it was stopped in the middle of them.

    Unlike :func:`return_claims_of`, this records each attempt in the history, since the attempt may
    have left half of its effects behind. A call whose task allows no rerun becomes a dead letter
    instead.
    """
    dead, woken = _rescue(_prefix(process), 10_000, _STOPPED) if _final_kinds() else ([], [])
    attempt = _TERMINATED if revoked else _INTERRUPTED
    returned, also_woken = _give_back(process, attempt, is_recorded=True)
    return dead + returned, woken + also_woken


def _give_back(
    process: str, attempt: dict[str, Any], *, is_recorded: bool
) -> tuple[list[Rescued], list[Envelope]]:
    parameters = {"process": _prefix(process), "is_recorded": is_recorded, **attempt}
    rows = fetch_all(RETURN_CLAIMS, parameters, indexed=True)
    return _rescued(rows), wake_on_commit(row["resource"] for row in rows)


def _final_kinds() -> list[str]:
    return [kind.name for kind in registry.kinds() if not kind.reruns_lost]


_RUNS_FINAL_CALL = f"""
SELECT FROM operations_operation
WHERE {RUNNING} AND starts_with(claimed_by, %(process)s) AND {_IS_FINAL}
"""


def runs_final_call(process: str) -> bool:
    """Return whether the process is running a call that may not run again."""
    parameters = {"process": _prefix(process), "final_kinds": _final_kinds()}
    return bool(fetch_all(_RUNS_FINAL_CALL, parameters, indexed=True))


_NOTE_FINISHED = """
UPDATE operations_deadletter SET function_finished = true, links_sent = %(links_sent)s
WHERE operation_id = %(id)s AND state = 'open' AND category = 'worker_lost'
"""


def note_finished(id: uuid.UUID, links_sent: str) -> None:
    """Note in the call's dead letter, if any, that the lost worker has finished the function.

    The call stays dead, because its failure may already have been reported.
    """
    execute(_NOTE_FINISHED, {"id": id, "links_sent": links_sent})


def must_run_alone(claim: ClaimedRow) -> bool:
    """Return whether the call must run while no other does, because one more loss makes it dead.

    Only then is it certain that this call, and no other, has caused the loss.
    """
    return claim.losses >= max(conf.SEKALI_MAX_LOSSES - 1, 1)


def _prefix(process: str) -> str:
    return process if "#" in process.rpartition("/")[2] else f"{process}#"


def _rescue(
    process: str | None,
    limit: int,
    failure: Failure,
    until: datetime | None = None,
    *,
    is_final: bool = False,
) -> tuple[list[Rescued], list[Envelope]]:
    rows = fetch_all(
        RESCUE,
        {
            "process": process,
            "limit": limit,
            "until": until,
            **deployments.parameters(),
            "max_losses": conf.SEKALI_MAX_LOSSES,
            "final_kinds": _final_kinds(),
            "is_final": is_final,
            "advice": _ADVICE,
            "only_final": failure is _STOPPED,
            "timed_out": failure is _TIMED_OUT,
            "spread": conf.SEKALI_PARK_DELAY,
            "error": json.dumps(operation_errors.of_failure(failure)),
            "outcome": Outcome.LOST,
            "details": None,
            "delay": 0,
            **failure_parameters(failure),
        },
        indexed=True,
    )
    return _rescued(rows, failure), wake_on_commit(row["resource"] for row in rows)


def _rescued(rows: list[dict[str, Any]], failure: Failure | None = None) -> list[Rescued]:
    return [Rescued(**{**row, "state": State(row["state"])}, failure=failure) for row in rows]
