"""Counts, by cause, the calls or dead letters that have not succeeded in a bulk action."""

from typing import NamedTuple

from operations.definitions.hidden import Filter
from operations.formats.choices import ItemState
from operations.models import Operation, ReplayRun
from operations.operators.bulk_actions.actions import ACTIONS
from operations.operators.bulk_actions.shown import shown_note
from operations.operators.bulk_actions.stored import IS_LATER_LETTER
from sekali import hidden_text
from sekali.database import fetch_tuples

#: How many of the most frequent causes are reported.
SHOWN = 10


class Result(NamedTuple):
    """One cause for which calls or dead letters of a bulk action have not succeeded.

    :param state: ``failed``, ``postponed``, ``refused`` or ``skipped``
    :param why: the error of the new dead letters, the example's refusal, or else the items' note
    :param example: the id of one of the dead letters, or of one of the calls for an action on calls
    :param group: the signature of the new dead letters, or empty if there are none
    """

    state: str
    why: str
    number: int
    example: int | str
    group: str


# Groups the ended items by cause: the signature of a new dead letter, or the code of a refusal. The
# dead letter may belong to the call itself, or to the compensation that was meant to undo the call.
_RESULTS = f"""
SELECT item.state, item.note, letter.error_type, letter.message,
    item.count, item.example, coalesce(letter.signature, ''), item.operation, item.is_refusal
FROM (
    SELECT item.state, item.note, count(*) AS count,
        max(coalesce(later.id, item.letter)) AS example,
        (array_agg(item.operation ORDER BY abs(item.letter) DESC))[1] AS operation,
        refusal.code IS NOT NULL AS is_refusal
    FROM operations_replayitem AS item
    LEFT JOIN LATERAL (
        SELECT id, signature FROM operations_deadletter AS later
        WHERE {IS_LATER_LETTER} AND item.state = 'failed'
        ORDER BY id LIMIT 1
    ) AS later ON true
    LEFT JOIN LATERAL (
        SELECT error ->> 'code' AS code FROM operations_operation
        WHERE id = item.operation AND state = 'failed'
            AND item.state IN ('failed', 'refused') AND later.id IS NULL
        LIMIT 1
    ) AS refusal ON true
    WHERE item.run_id = %(run)s AND item.state IN ('failed', 'postponed', 'refused', 'skipped')
    GROUP BY item.state, item.note, later.signature, refusal.code ORDER BY 3 DESC, 4 LIMIT %(shown)s
) AS item
LEFT JOIN operations_deadletter AS letter ON letter.id = item.example AND item.state = 'failed'
ORDER BY item.state, item.count DESC, item.example
"""


def not_succeeded(run: ReplayRun) -> list[Result]:
    """Return the most frequent causes for which items have not succeeded."""
    if not (run.failed or run.postponed or run.refused or run.skipped):
        return []
    of_calls = ACTIONS[run.action].unit == "call"
    default = "It was refused." if of_calls else ""
    rows = fetch_tuples(_RESULTS, {"run": run.pk, "shown": SHOWN})
    calls = Operation.objects.only("kind", "payload", "validated", "error")
    refused = calls.in_bulk([call for *_, call, is_refusal in rows if is_refusal])
    results = []
    for state, *cause, number, letter, group, call, is_refusal in rows:
        why = _why(*cause) or default
        if is_refusal and call in refused:
            why = refusal_of(refused[call])
            if state == ItemState.FAILED:  # "Run again" counts a refusal as a failure
                why = f"It was refused with {why}"
        results.append(Result(state, why, number, str(call) if of_calls else letter, group))
    return results


def refusal_of(call: Operation) -> str:
    """Return a refused call's code and message, without what the call's page would hide."""
    error = Filter.of(call).error(call.error)
    return ": ".join(dict.fromkeys(filter(None, [error.get("code"), error.get("detail")])))


def _why(note: str, error_type: str | None, message: str | None) -> str:
    """Return the error of the new dead letter, or else the bulk action's note on the item."""
    if message is None:
        return shown_note(note)
    message = hidden_text.message(message)
    return f"{error_type}: {message}" if error_type else message
