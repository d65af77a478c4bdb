"""Warns that a replay may overwrite the work of a newer call on its resource or debounced value.

For example, replaying "set 5 seats" undoes a later "set 50 seats". Only the operator knows whether
two calls conflict, so such a dead letter is not skipped. The undo of a cancel asks the same.
"""

from collections.abc import Iterator
from typing import Any

from django.core.exceptions import EmptyResultSet
from django.db.models import Min, Q, QuerySet
from django.db.models.fields.json import KeyTransform
from django.template.defaultfilters import pluralize

from operations.definitions import Kind, registry
from operations.definitions.kind import names_in
from operations.formats import celery_kinds
from operations.formats.choices import LetterState, Outcome, State
from operations.models import Attempt, DeadLetter, Operation
from operations.operators.dead_letters.certain import Certain
from operations.operators.search import bounded
from sekali.database import fetch_tuples

#: The most dead letters that the warning names.
NAMED = 10
#: Milliseconds for the search, which reads every ended call of each resource.
SEARCH_TIME = 5_000

_NOT_CHECKED = (
    "The search for newer calls took too long, so a replay may overwrite newer work. "
    "To check that, select fewer dead letters."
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
    """Return warnings that name the newer calls of these dead letters, or an empty list.

    The warnings name no resource or value, because those are made from arguments.
    """
    letters, found = letters.filter(state=LetterState.OPEN).order_by(), []
    with bounded.suppress_timeout(), bounded.within(SEARCH_TIME):
        dead = letters.filter(operation__resource__gt="")
        if rows := _on_resources(dead.values_list("pk", "operation__resource", "operation__seq")):
            found.append(_warning("on its resource", rows, total=rows[0][-1]))
        debounced = (kind for kind in registry.kinds() if kind.debounce)
        if rows := [row for kind in debounced for row in _after_letters(letters, kind)]:
            found.append(_warning("with its debounced value", sorted(rows), total=len(rows)))
        return found
    return [*found, _NOT_CHECKED]


def before_undo(calls: QuerySet[Operation]) -> list[str]:
    """Return a warning if newer calls have worked on the resources of these cancelled calls."""
    with bounded.suppress_timeout(), bounded.within(SEARCH_TIME):
        rows = _on_resources(calls.filter(resource__gt="").values_list("pk", "resource", "seq"))
        if not rows:
            return []
        count, examples = rows[0][-1], ", ".join(f"{new} after {old}" for old, _, new, _ in rows)
        text = f"{count:,} call{pluralize(count)} may overwrite the work of a newer call"
        return [Certain(f"{text} on the same resource, such as {examples}.")]
    return ["The search for newer calls took too long, so these calls may overwrite newer work."]


def superseded(calls: QuerySet[Operation], kind: Kind, among: Q) -> set[Any]:
    """Return the ids of a debounced task's calls whose value a newer call has run with.

    :param among: the condition for a call to count as a newer one
    """
    return {id for id, *_ in _with_same_value(calls.filter(kind=kind.name), kind, "pk", among)}


def _warning(which: str, rows: list[Any], total: int) -> str:
    named = [
        f"{celery_kinds.task_name(kind)} {id} after dead letter {letter}"
        for letter, kind, id, *_ in rows[:NAMED]
    ]
    if others := total - len(named):
        named.append(f"and {others:,} more")
    return Certain(f"A replay may overwrite the work of newer calls {which}: {', '.join(named)}.")


def _on_resources(columns: QuerySet[Any, Any]) -> list[Any]:
    """Run ``_NEWER`` for rows of an id, a resource and a ``seq``."""
    try:
        sql, parameters = columns.query.sql_with_params()
    except EmptyResultSet:
        return []
    return fetch_tuples(_NEWER.format(letters=sql), [*parameters, NAMED])


def _after_letters(letters: QuerySet[DeadLetter], kind: Kind) -> Iterator[Any]:
    calls = Operation.objects.filter(letters__in=letters.filter(kind=kind.name))
    return _with_same_value(calls, kind, "letters", Q())


def _with_same_value(
    calls: QuerySet[Operation], kind: Kind, column: str, among: Q
) -> Iterator[Any]:
    """Yield each debounced call's ``column`` with the newest done or running call after it."""
    if not (dead := list(_hashed(calls, kind, column))):
        return
    done = Attempt.objects.filter(
        kind=kind.name,
        outcome=Outcome.DONE,
        finished_at__gte=calls.aggregate(first=Min("created_at"))["first"],
        details__debounced__in=list({value for value, _, _ in dead}),
    ).values_list("details__debounced", "operation__seq", "operation")
    running = Operation.objects.filter(kind=kind.name, state=State.RUNNING, due_at__isnull=False)
    later = sorted([*done, *_hashed(running, kind, "pk")])
    if among:
        rows = Operation.objects.filter(among, pk__in=[id for _, _, id in later])
        counted = set(rows.values_list("pk", flat=True))
        later = [row for row in later if row[2] in counted]
    newest = {value: (seq, id) for value, seq, id in later}
    for value, own_seq, letter in dead:
        seq, id = newest.get(value, (0, None))
        if seq > own_seq:
            yield letter, kind.name, id


def _hashed(calls: QuerySet[Operation], kind: Kind, column: str) -> Iterator[tuple[str, int, Any]]:
    """Yield each call's hash, ``seq`` and ``column``, without loading its other arguments."""
    fields = {name: KeyTransform(name, "payload") for name in names_in(kind.unique)}
    rows = calls.values_list("seq", column, "owner", "scope", *fields.values())
    for seq, extra, owner, scope, *values in rows:
        if value := kind.debounced_hash(owner, scope, dict(zip(fields, values, strict=True))):
            yield value, seq, extra
