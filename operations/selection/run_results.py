"""Why dead letters of a replay run have not succeeded: counted by cause."""

from typing import NamedTuple

from operations.models import ReplayRun
from operations.selection.actions import ACTIONS
from operations.selection.shown import shown_note
from operations.selection.stored import IS_LATER_LETTER
from sekali import hidden_text
from sekali.database import sql_cursor

#: Causes that are told, the most frequent first.
SHOWN = 10


class Result(NamedTuple):
    """What many dead letters of a run have in common.

    :param state: ``failed`` or ``skipped``
    :param why: the error of the new dead letters, or why the old ones were skipped
    :param example: one of these dead letters; in a bulk run, the id of one of the operations
    :param group: the signature of the new dead letters; empty: there are none
    """

    state: str
    why: str
    number: int
    example: int | str
    group: str


# A new dead letter may be of an operation, or of the compensation that was to undo it.
_RESULTS = f"""
SELECT item.state, item.note, letter.error_type, letter.message,
    item.count, item.example, coalesce(letter.signature, ''), item.operation
FROM (
    SELECT item.state, item.note, count(*) AS count,
        max(coalesce(later.id, item.letter)) AS example, max(item.operation::text) AS operation
    FROM operations_replayitem AS item
    LEFT JOIN LATERAL (
        SELECT id, signature FROM operations_deadletter AS later
        WHERE {IS_LATER_LETTER} AND item.state = 'failed'
        ORDER BY id LIMIT 1
    ) AS later ON true
    WHERE item.run_id = %(run)s AND item.state IN ('failed', 'skipped')
    GROUP BY item.state, item.note, later.signature ORDER BY 3 DESC, 4 LIMIT %(shown)s
) AS item
LEFT JOIN operations_deadletter AS letter ON letter.id = item.example AND item.state = 'failed'
ORDER BY item.state, item.count DESC, item.example
"""


def not_succeeded(run: ReplayRun) -> list[Result]:
    """The most frequent causes. One statement."""
    if not (run.failed or run.skipped):
        return []
    of_calls = ACTIONS[run.action].unit == "call"
    default = "It has ended as failed, without a dead letter." if of_calls else ""
    with sql_cursor() as cursor:
        cursor.execute(_RESULTS, {"run": run.pk, "shown": SHOWN})
        return [
            Result(state, _why(*why) or default, number, operation if of_calls else letter, group)
            for state, *why, number, letter, group, operation in cursor.fetchall()
        ]


def _why(note: str, error_type: str | None, message: str | None) -> str:
    """The error of the new dead letter, or else the run's own note."""
    if message is None:
        return shown_note(note)
    message = hidden_text.message(message)
    return f"{error_type}: {message}" if error_type else message
