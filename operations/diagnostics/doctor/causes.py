"""The check that reports why there are dead letters."""

from collections.abc import Iterator

from django.template.defaultfilters import pluralize

from operations.database import fetch_all
from operations.dead_letters import groups
from operations.diagnostics.doctor.finding import Finding
from sekali.celery_kinds import CELERY_PREFIX

#: A message with an argument in it can make each failure a cause of its own. So beyond the first
#: few, the causes with one exception in the same kinds count as one.
_CAUSES = """
SELECT kinds, error, CASE WHEN place <= 5 THEN signature END AS signature, sum(open)::bigint AS open
FROM (
    SELECT *, COALESCE(NULLIF(error_type, ''), category) AS error, row_number() OVER (
        PARTITION BY kinds, error_type, category ORDER BY first_seen, signature) AS place
    FROM operations_lettergroup WHERE open > 0
) AS cause GROUP BY 1, 2, 3 ORDER BY 4 DESC, 1, 2, 3
"""


def check_causes() -> Iterator[Finding]:
    """Each cause of open dead letters, without the error's message, which may quote arguments."""
    groups.count_changes()
    for cause in fetch_all(_CAUSES, {}):
        names = [kind.removeprefix(CELERY_PREFIX) for kind in cause["kinds"] if kind]
        where = (", ".join(names[:3]) or "a message") + " and others" * (len(names) > 3)
        signature, count = cause["signature"], cause["open"]
        short = (signature or "")[: groups.SHORT_SIGNATURE]
        yield Finding(
            f"{cause['error']} in {where} has left {count:,} dead letter{pluralize(count)}"
            + (f" (cause {short})." if signature else " with further messages."),
            "Fix the cause, then replay or discard: manage.py dead_letters causes",
            "dead-letters",
            subject=signature or f"{cause['error']} {where}",
            page=("lettergroup", signature) if signature else ("lettergroup",),
        )
