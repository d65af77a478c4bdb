"""Operations that wait because no dispatcher has imported the module that declares their kind."""

from operations.database import fetch_all
from operations.observability import logs
from operations.states import deferral
from operations.states.shared_sql import BACKLOG

log = logs.get_logger(__name__)

#: Seconds between two looks, at most.
INTERVAL = 30
REMEDY = (
    "Workers import only operations.py and tasks.py of each installed app. Import the module that "
    "declares the kind in one of these, and restart the workers. If it was renamed, add aliases=."
)

_UNKNOWN = "SELECT kind FROM operations_kindcontrol WHERE unknown_since IS NOT NULL"
_WAITING = f"""
SELECT kind, count(*) AS number FROM {BACKLOG} AS o WHERE kind = ANY(%(kinds)s::text[])
GROUP BY kind ORDER BY kind
"""


def waiting() -> dict[str, int]:
    """How many wait, by kind. This process may know more kinds, for example from its URLs."""
    kinds = [row["kind"] for row in fetch_all(_UNKNOWN, {})]
    rows = fetch_all(_WAITING, {"kinds": kinds}, indexed=True) if kinds else []
    return {row["kind"]: row["number"] for row in rows}


def report_and_expire() -> None:
    """Say why they wait, and make dead letters of those that have waited too long."""
    deferral.expire_unknown_kinds()
    for kind, number in waiting().items():
        log.warning("kind_unknown", extra={"kind": kind, "waiting": number, "remedy": REMEDY})
