"""Deployments: a stored Celery call belongs to the one that stored it, and others leave it alone.

A deployment is named by ``SEKALI_DEPLOYMENT``, or else by its broker's address and its database's
name. One broker may be spelled in two ways. Two names therefore count as one deployment once a
worker with the first has received a message with the second. A row without a name belongs to all.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from django.db import connection

from operations.database import array, execute, fetch_all
from operations.database.index_order import fetch_in_index_order
from operations.states.shared_sql import (
    CLAIM_IS_ALIVE,
    DEPLOYMENT,
    HAS_NO_MESSAGE,
    IS_IN_QUEUE,
    RUNNING,
)
from sekali.conf import conf

#: May this process send, expire or end the operation? It takes :func:`parameters`.
IS_OURS = "(deployment IS NULL OR deployment = ANY(%(deployments)s::text[]))"
#: So many calls of another deployment are counted for a report.
COUNTED = 1000
#: What to do about the calls of a deployment that is not running.
REMEDY = (
    "If this deployment replaces that one, take them over: manage.py sekali_tasks adopt "
    "--reason '...'. Don't do so on a copy of its database."
)

#: For each Celery application whose calls are stored, the function that returns its address.
applications: WeakKeyDictionary[Any, Callable[[Any], str]] = WeakKeyDictionary()
#: The pairs of names that stand for one deployment, as of the last :func:`refresh`.
_synonyms: list[set[str]] = []
_addresses: ContextVar[list[str] | None] = ContextVar("addresses", default=None)


def name_for(address: str) -> str:
    """The deployment of the calls that this process sends to the broker at this address."""
    return conf.SEKALI_DEPLOYMENT or f"{connection.settings_dict['NAME']} on {address}"


def addresses() -> list[str]:
    """The brokers of this process's applications."""
    return _addresses.get() or [address_of(app) for app, address_of in list(applications.items())]


@contextmanager
def reading_addresses_once() -> Iterator[None]:
    """Celery's settings are slow to read, and took a third of a dispatcher's idle round."""
    token = _addresses.set(addresses())
    try:
        yield
    finally:
        _addresses.reset(token)


def name() -> str:
    """The deployment of this process. It is empty without a setting and without applications."""
    return next(map(name_for, addresses()), conf.SEKALI_DEPLOYMENT)


def served() -> list[str]:
    """All names whose calls are this process's. It makes no query."""
    return sorted(with_synonyms({conf.SEKALI_DEPLOYMENT, *map(name_for, addresses())} - {""}))


def spellings() -> list[str]:
    """All names of this process's deployment, in an order on which its processes agree."""
    refresh()
    return served() or [""]


def with_synonyms(names: set[str]) -> set[str]:
    more = names.union(*(pair for pair in _synonyms if pair & names))
    return names if more == names else with_synonyms(more)


def is_ours(deployment: str | None) -> bool:
    return not deployment or deployment in served()


def parameters() -> dict[str, str]:
    """The parameters of ``IS_OURS``."""
    return {"deployments": array(served())}


_SYNONYMS = """
SELECT DISTINCT receiver, deployment FROM operations_receipt WHERE deployment NOT IN ('', receiver)
"""


def refresh() -> None:
    """Read what workers have learnt about the spellings of their brokers."""
    _synonyms[:] = [set(row.values()) for row in fetch_all(_SYNONYMS, {})]


_WITH_WORKERS = """
SELECT DISTINCT deployment, queues FROM operations_node
WHERE role = 'celery_worker' AND NOT stopped
  AND seen_at > statement_timestamp() - %(ttl)s * interval '1 second'
"""


def with_workers() -> set[str]:
    """The deployments that have a running Celery worker on this database."""
    refresh()
    rows = fetch_all(_WITH_WORKERS, {"ttl": conf.SEKALI_CLAIM_TTL})
    return with_synonyms({row["deployment"] for row in rows})


def queues_with_workers() -> set[str]:
    """The queues that a running Celery worker of this deployment reads."""
    rows = fetch_all(_WITH_WORKERS, {"ttl": conf.SEKALI_CLAIM_TTL})
    return {queue for row in rows if is_ours(row["deployment"]) for queue in row["queues"]}


class Foreign(NamedTuple):
    """The waiting calls of another deployment."""

    name: str
    waiting: int


def _counted(condition: str) -> str:
    """Jump through an index from deployment to deployment, and count only the rows of others."""
    return f"""(
    WITH RECURSIVE names (name) AS (
        SELECT ''::text
        UNION ALL
        SELECT next.* FROM names, LATERAL (
            SELECT {DEPLOYMENT} FROM operations_operation
            WHERE {condition} AND {DEPLOYMENT} > name ORDER BY 1 LIMIT 1
        ) AS next
    )
    SELECT name, (SELECT count(*) FROM (
        SELECT FROM operations_operation WHERE {condition} AND {DEPLOYMENT} = name LIMIT %(most)s
    ) AS call) AS waiting
    FROM names WHERE name <> '' AND name <> ALL(%(deployments)s::text[])
)"""


#: A call whose worker is lost waits too, since only its own deployment rescues it.
_FOREIGN = f"""
SELECT name, LEAST(sum(waiting), %(most)s)::bigint AS waiting FROM (
    {_counted(HAS_NO_MESSAGE)} UNION ALL {_counted(IS_IN_QUEUE)}
    UNION ALL SELECT deployment, 1 FROM operations_operation AS o
    WHERE {RUNNING} AND NOT {CLAIM_IS_ALIVE} AND NOT {IS_OURS}
) AS part GROUP BY name ORDER BY name
"""


def foreign(most: int | None = None) -> list[Foreign]:
    """The other deployments whose calls wait in this database. It reads none of our own calls.

    :param most: stop counting the calls of a deployment at this number
    """
    refresh()
    rows = fetch_in_index_order(_FOREIGN, {**parameters(), "most": most})
    return [Foreign(**row) for row in rows]


#: A dead call can be replayed, and the result backend has yet to hear of an unannounced one.
_HAS_FUTURE = """(
    state IN ('pending', 'running') OR finished_at IS NOT NULL AND state = 'dead'
    OR announced IS NULL AND kind LIKE 'celery:%%' AND state = 'cancelled'
)"""
_ADOPTABLE = f"""
SELECT DISTINCT deployment FROM operations_operation
WHERE {_HAS_FUTURE} AND NOT {IS_OURS}
UNION SELECT deployment FROM operations_unreportedsuccess WHERE NOT {IS_OURS}
ORDER BY deployment
"""
#: A message in the other broker is of no use here, so the dispatcher owes a new one.
_ADOPT = f"""
WITH chords AS (
    UPDATE operations_chord SET deployment = NULLIF(%(ours)s, '') WHERE deployment = %(theirs)s
), successes AS (
    UPDATE operations_unreportedsuccess SET deployment = NULLIF(%(ours)s, '')
    WHERE deployment = %(theirs)s
)
UPDATE operations_operation
SET deployment = NULLIF(%(ours)s, ''),
    due_at = CASE WHEN state = 'pending' THEN COALESCE(sent_at, due_at) ELSE due_at END,
    sent_at = CASE WHEN state <> 'pending' THEN sent_at END
WHERE deployment = %(theirs)s AND {_HAS_FUTURE}
"""


def adoptable() -> list[str]:
    """The other deployments with calls that wait, run, or can be replayed."""
    refresh()
    return [row["deployment"] for row in fetch_all(_ADOPTABLE, parameters(), indexed=True)]


def adopt(deployment: str) -> int:
    """Make those calls of another deployment ours. Returns how many."""
    return execute(_ADOPT, {"ours": name(), "theirs": deployment})
