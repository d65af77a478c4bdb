"""Warns that a replay may overwrite the work of a newer call on the same resource.

For example, replaying "set 5 seats" undoes a later "set 50 seats". Only the operator knows whether
two calls conflict, so such a dead letter is not skipped.
"""

from django.core.exceptions import EmptyResultSet
from django.db.models import QuerySet

from operations.choices import LetterState
from operations.models import DeadLetter
from operations.search import bounded
from sekali import celery_kinds
from sekali.database import sql_cursor

#: The most dead letters that the warning names.
NAMED = 10
#: Milliseconds for the search, which reads every ended call of each resource.
SEARCH_TIME = 5_000

_NOT_CHECKED = (
    "The search for newer calls on the same resources took too long, so a replay may overwrite "
    "newer work. To check that, select fewer dead letters."
)
#: Selects each dead letter with the newest call that has worked on its resource since. The dead
#: letters are grouped first, so that each resource is searched only once.
_NEWER = """
WITH dead (letter, resource, seq) AS ({letters}), found AS (
    SELECT letter, newest.id, count(*) OVER () AS total FROM (
        SELECT resource, array_agg(letter) AS letters, array_agg(seq) AS seqs
        FROM dead GROUP BY resource
    ) AS same, LATERAL (
        SELECT id, seq FROM operations_operation WHERE resource = same.resource AND resource <> ''
            AND finished_at IS NOT NULL AND (state = 'done') IS TRUE
        UNION ALL
        SELECT id, seq FROM operations_operation
        WHERE resource = same.resource AND resource <> '' AND state = 'running'
        ORDER BY seq DESC LIMIT 1
    ) AS newest, unnest(letters, seqs) AS own (letter, seq)
    WHERE newest.seq > own.seq ORDER BY letter LIMIT %s
)
SELECT letter, kind, id, total FROM found JOIN operations_operation USING (id) ORDER BY letter
"""


def warnings(letters: QuerySet[DeadLetter]) -> list[str]:
    """Return a warning that names the newer calls of these dead letters, or an empty list.

    The warning names no resource, because a resource's name is made from arguments.
    """
    dead = letters.filter(state=LetterState.OPEN, operation__resource__gt="").order_by()
    columns = dead.values_list("pk", "operation__resource", "operation__seq")
    try:
        sql, parameters = columns.query.sql_with_params()
    except EmptyResultSet:
        return []
    rows = None
    with bounded.suppress_timeout(), bounded.within(SEARCH_TIME), sql_cursor() as cursor:
        cursor.execute(_NEWER.format(letters=sql), [*parameters, NAMED])
        rows = cursor.fetchall()
    if not rows:
        return [_NOT_CHECKED] if rows is None else []
    named = [
        f"{celery_kinds.task_name(kind)} {id} after dead letter {letter}"
        for letter, kind, id, _ in rows
    ]
    if others := rows[0][-1] - len(rows):
        named.append(f"and {others:,} more")
    return [f"A replay may overwrite the work of newer calls on its resource: {', '.join(named)}."]
