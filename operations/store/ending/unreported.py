"""Keeps a task's success until its result can be stored in the result backend, and its links sent.

The statement that makes a call ``done`` inserts an ``UnreportedSuccess``. One dispatcher at a time
reserves that row, and deletes it after reporting the success to Celery. The reservation expires, in
case the dispatcher dies. The call itself has ended, so nothing that happens to open calls affects
the row.

A row that was given up has no ``due_at`` and no report. It stays so that operators can see it.
"""

import uuid
from collections.abc import Sequence
from typing import Any

from operations.store.accepting import deployments
from operations.store.database import Row, execute, fetch_all, fetch_one, search
from operations.store.ending.ending_types import Unreported
from sekali.conf import conf

#: A WITH query for the statement that stores a call's outcome. It needs :func:`parameters`.
INSERT = """
    INSERT INTO operations_unreportedsuccess (operation_id, kind, deployment, canvas, report,
        is_pickled, has_links, reason, created_at, due_at, expires_at)
    SELECT id, o.kind, o.deployment, o.canvas ->> 'id', %(report)s,
        %(is_pickled)s, %(has_links)s, %(reason)s, statement_timestamp(), statement_timestamp(),
        statement_timestamp() + %(lifetime)s::float8 * interval '1 second'
    FROM freed JOIN operations_operation AS o USING (id)
"""


def parameters(success: Unreported) -> dict[str, Any]:
    return vars(success)


_HAS_EXPIRED = "(expires_at <= statement_timestamp()) IS TRUE"
_DUE = f"""
SELECT operation_id AS id, kind, {_HAS_EXPIRED} AS has_expired, has_links
FROM operations_unreportedsuccess
WHERE due_at <= statement_timestamp() AND ({_HAS_EXPIRED} OR (
    kind = ANY(%(kinds)s::text[]) AND {deployments.IS_OURS} AND (%(may_unpickle)s OR NOT is_pickled)
))
ORDER BY due_at LIMIT 1000
"""


def find_due(kinds: Sequence[str], *, may_unpickle: bool) -> list[Row]:
    """Return the successes that this process may report or give up now.

    Each row has ``id``, ``kind``, ``has_expired`` and ``has_links``.
    """
    return search(_DUE, {"kinds": kinds, "may_unpickle": may_unpickle, **deployments.parameters()})


_RESERVE = """
UPDATE operations_unreportedsuccess AS u
SET due_at = statement_timestamp() + make_interval(secs => %(length)s)
WHERE operation_id = %(id)s AND due_at <= statement_timestamp()
RETURNING operation_id AS id, kind, report, EXISTS (
    SELECT FROM operations_operation
    WHERE id = u.operation_id AND result_until <= statement_timestamp()
) AS is_forgotten
"""


def reserve(id: uuid.UUID) -> Row | None:
    """Reserve a success for ``SEKALI_CLAIM_TTL`` seconds, and return its row.

    Return None if another process was faster.
    """
    return fetch_one(_RESERVE, {"id": id, "length": conf.SEKALI_CLAIM_TTL})


_UPDATE = """
UPDATE operations_unreportedsuccess SET report = %(report)s, has_links = %(has_links)s
WHERE operation_id = %(id)s AND due_at IS NOT NULL
"""
_POSTPONE = """
UPDATE operations_unreportedsuccess
SET due_at = statement_timestamp() + make_interval(secs => %(delay)s), reason = %(reason)s
WHERE operation_id = %(id)s AND due_at IS NOT NULL
"""
_DELETE = "DELETE FROM operations_unreportedsuccess WHERE operation_id = %(id)s"
#: Gives up expired successes. The report is emptied, and ``reason`` is cut down to the error's
#: type, so the row holds no data that would need erasing later.
_GIVE_UP = f"""
UPDATE operations_unreportedsuccess
SET due_at = NULL, expires_at = statement_timestamp(), report = '', canvas = NULL,
    reason = split_part(reason, ':', 1)
WHERE operation_id = ANY(%(ids)s) AND due_at <= statement_timestamp() AND {_HAS_EXPIRED}
RETURNING operation_id AS id, kind, has_links, reason
"""
#: Seconds for which a success that was given up is kept for operators, even if its call is pruned.
NEWS_FOR = 24 * 3600
_PRUNE = f"""
DELETE FROM operations_unreportedsuccess AS u
WHERE due_at IS NULL AND expires_at < statement_timestamp() - interval '{NEWS_FOR} seconds'
  AND NOT EXISTS (SELECT FROM operations_operation WHERE id = u.operation_id)
"""


def note_progress(id: uuid.UUID, report: str, *, has_links: bool) -> None:
    """Store what is left to report, so that a later try doesn't send the same link again."""
    execute(_UPDATE, {"id": id, "report": report, "has_links": has_links})


def postpone(id: uuid.UUID, delay: float, reason: str) -> None:
    execute(_POSTPONE, {"id": id, "delay": delay, "reason": reason})


def finish(id: uuid.UUID) -> None:
    execute(_DELETE, {"id": id})


def give_up(ids: list[uuid.UUID]) -> list[Row]:
    """Give up these expired successes. Return ``id``, ``kind``, ``has_links`` and ``reason``."""
    return fetch_all(_GIVE_UP, {"ids": ids})


def prune() -> None:
    """Delete the given-up successes that expired over a day ago, and whose calls are gone."""
    execute(_PRUNE, {})


_SUMMARIES = f"""
SELECT DISTINCT ON (is_given_up) is_given_up, id, kind, reason,
    count(*) OVER alike AS count, count(*) FILTER (WHERE has_links) OVER alike AS with_links,
    extract(epoch FROM statement_timestamp() - since)::float8 AS age,
    extract(epoch FROM min(expires_at) OVER alike - statement_timestamp())::float8 AS time_left
FROM (
    SELECT operation_id AS id, kind, has_links, reason, expires_at, due_at IS NULL AS is_given_up,
        CASE WHEN due_at IS NULL THEN expires_at ELSE created_at END AS since
    FROM operations_unreportedsuccess WHERE {deployments.IS_OURS}
) AS ours WINDOW alike AS (PARTITION BY is_given_up)
ORDER BY is_given_up, is_given_up AND has_links DESC, CASE WHEN is_given_up THEN since END DESC,
    since
"""


def summaries() -> list[Row]:
    """Return a summary of this deployment's waiting successes, and one of those given up.

    A group without rows has no summary. Each summary has a count and an example. The example is the
    oldest success that waits, or the latest that was given up, preferring one with unsent links.
    """
    return fetch_all(_SUMMARIES, deployments.parameters())
