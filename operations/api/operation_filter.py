"""The query that lists an owner's calls, and uses an index to filter them."""

import re

from django.db.models import BooleanField, QuerySet
from django.db.models.expressions import RawSQL

from operations.formats.choices import State
from operations.models import Operation
from operations.store.ended.reading import IS_VISIBLE, UNLIMITED, Viewer

# ``RawSQL`` takes no named parameters.
_NAMED = re.compile(r"%\((\w+)\)s")
_IS_VISIBLE, _OF_VIEWER = _NAMED.sub("%s", IS_VISIBLE), _NAMED.findall(IS_VISIBLE)
_ROW_IS_VISIBLE = re.sub(r"\bo\.", "operations_operation.", _IS_VISIBLE)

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
          AND seq < %s AND seq > %s AND {is_visible}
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
    viewer: Viewer = UNLIMITED,
) -> QuerySet[Operation]:
    """Return an owner's calls. With a filter, only the requested page is sure to be complete.

    :param kind: only this task or operation, or all if None
    :param state: only this state, or all if None
    :param beyond: the ``seq`` after which the page begins, or None to begin with the newest call
    :param reverse: the page has later calls than ``beyond``, not earlier ones
    :param limit: the number of calls on the page
    """
    of_viewer = [owner if name == "owner" else getattr(viewer, name) for name in _OF_VIEWER]
    found = Operation.objects.filter(owner_id=owner)
    if kind is None and state is None:
        return found.filter(RawSQL(_ROW_IS_VISIBLE, of_viewer, BooleanField()))  # noqa: S611
    sql = _NUMBERS.format(order="ASC" if reverse else "DESC", is_visible=_IS_VISIBLE)
    lowest, highest = (beyond, None) if reverse else (None, beyond)
    parameters = (
        *(owner, owner, kind, kind, list(State.values) if state is None else [state], owner),
        *(2**63 - 1 if highest is None else highest, lowest or 0, *of_viewer, limit),
    )
    return found.filter(RawSQL(sql, parameters, output_field=BooleanField()))  # noqa: S611
