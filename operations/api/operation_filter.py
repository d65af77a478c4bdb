"""The query that lists an owner's calls, and uses an index to filter them."""

from django.db.models import BooleanField, QuerySet
from django.db.models.expressions import RawSQL

from operations.choices import State
from operations.models import Operation
from operations.states.reading import IS_IN_SCOPE

_IS_IN_SCOPE = IS_IN_SCOPE.replace("%(scope)s", "%s")  # ``RawSQL`` takes no named parameters

#: Selects the ``seq`` numbers that can be on one page of a filtered list. The index
#: ``operations_list`` is ordered only within one ``kind`` and one state, so the query reads one
#: page for each combination. The recursive part finds the owner's kinds, with one index lookup
#: each.
_NUMBERS = """
operations_operation.seq = ANY(ARRAY(
    WITH RECURSIVE known(kind) AS (
        SELECT min(kind) FROM operations_operation WHERE owner_id = %s
        UNION ALL
        SELECT (
            SELECT min(kind) FROM operations_operation WHERE owner_id = %s AND kind > known.kind
        ) FROM known WHERE known.kind IS NOT NULL
    )
    SELECT page.seq
    FROM (SELECT %s::text AS kind UNION ALL SELECT kind FROM known WHERE %s::text IS NULL) AS kinds
    CROSS JOIN unnest(%s::text[]) AS states(state)
    CROSS JOIN LATERAL (
        SELECT seq FROM operations_operation AS o
        WHERE o.owner_id = %s AND o.kind = kinds.kind AND o.state = states.state
          AND seq < %s AND seq > %s AND {is_in_scope}
        ORDER BY seq {order} LIMIT %s
    ) AS page
))
"""


def listed(
    owner: int,
    *,
    kind: str | None,
    state: str | None,
    beyond: int | None,
    reverse: bool,
    limit: int,
    scope: str | None = None,
) -> QuerySet[Operation]:
    """Return an owner's calls. With a filter, only the requested page is sure to be complete.

    :param kind: only this task or operation, or all if None
    :param state: only this state, or all if None
    :param beyond: the ``seq`` after which the page begins, or None to begin with the newest call
    :param reverse: the page has later calls than ``beyond``, not earlier ones
    :param limit: the number of calls on the page
    :param scope: only this scope and those below it, or all if None
    """
    found = Operation.objects.filter(owner_id=owner)
    if kind is None and state is None:
        if scope is None:
            return found
        return found.filter(RawSQL(_IS_IN_SCOPE, [scope], output_field=BooleanField()))  # noqa: S611
    sql = _NUMBERS.format(order="ASC" if reverse else "DESC", is_in_scope=_IS_IN_SCOPE)
    lowest, highest = (beyond, None) if reverse else (None, beyond)
    parameters = (
        *(owner, owner, kind, kind, list(State.values) if state is None else [state], owner),
        *(2**63 - 1 if highest is None else highest, lowest or 0, scope, limit),
    )
    return found.filter(RawSQL(sql, parameters, output_field=BooleanField()))  # noqa: S611
