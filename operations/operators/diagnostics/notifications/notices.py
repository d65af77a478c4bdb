"""Stores which problems each receiver has been told of, as one *notice* per problem and receiver.

So a receiver is told once, however many processes run the checks. A sender reserves notices for a
while, and marks them after sending. If it dies in between, the message is sent again rather than
lost.
"""

import json
from collections.abc import Iterable, Mapping, Sequence

from operations.operators.diagnostics.doctor import Finding
from operations.operators.diagnostics.notifications.wording import texts_of
from operations.operators.diagnostics.receivers import Receiver
from operations.store.accepting import deployments
from operations.store.database import Row, execute, fetch_all
from sekali.one_line import one_line

#: Seconds for which a sender reserves notices, and after which a failed message is sent again.
TAKEN_FOR, RETRY_AFTER = 300, 60
#: A problem counts as ended only after the checks have not found it for this many seconds.
CALM = 20

_AGO = "statement_timestamp() - interval '1 second' *"
#: Stores a notice for each problem and receiver. A problem that returns before its end was
#: announced continues. An unannounced one that was gone for ``CALM`` seconds begins anew. A notice
#: keeps its first deployment name, although workers may have learnt another spelling since.
_BEGIN = f"""
INSERT INTO operations_notice AS old
    (deployment, receiver, source, subject, problem, action, link, began_at, told)
SELECT COALESCE((
        SELECT min(deployment) FROM operations_notice
        WHERE deployment = ANY(%(names)s::text[]) AND source = %(source)s
          AND subject = found.subject
    ), (%(names)s::text[])[1]),
    receiver, %(source)s, subject, problem, action, link, statement_timestamp(), false
FROM unnest(%(receivers)s::text[]) AS receiver,
    json_to_recordset(%(found)s) AS found (subject text, problem text, action text, link text)
ORDER BY receiver, subject
ON CONFLICT (deployment, receiver, source, subject) DO UPDATE
SET problem = excluded.problem, action = excluded.action, link = excluded.link, ended_at = NULL,
    began_at = CASE WHEN NOT old.told AND old.ended_at <= {_AGO} {CALM}
        THEN excluded.began_at ELSE old.began_at END
WHERE NOT old.told OR old.ended_at IS NOT NULL
"""  # noqa: S608
#: Ends the problems that a check no longer finds. This includes the notices of receivers that were
#: removed from the setting, which would otherwise stay for ever.
_END = """
UPDATE operations_notice SET ended_at = statement_timestamp()
WHERE deployment = ANY(%(names)s::text[]) AND source = %(source)s AND ended_at IS NULL
  AND subject <> ALL(%(subjects)s::text[]) AND NOT (subject || ' ') ^@ ANY(%(hidden)s::text[])
"""
_LASTING = """
SELECT FROM operations_notice
WHERE deployment = ANY(%(names)s::text[]) AND source = %(source)s AND ended_at IS NULL LIMIT 1
"""
_IS_FREE = "(taken_until IS NULL OR taken_until < statement_timestamp())"
_FORGET = f"""
DELETE FROM operations_notice
WHERE ended_at <= {_AGO} CASE WHEN told THEN 86400 ELSE {CALM} END AND {_IS_FREE}
"""  # noqa: S608
_TAKE = f"""
UPDATE operations_notice SET taken_until = statement_timestamp() + interval '{TAKEN_FOR} seconds'
WHERE id IN (
    SELECT id FROM operations_notice
    WHERE deployment = ANY(%(names)s::text[]) AND receiver = %(receiver)s AND {_IS_FREE} AND CASE
        WHEN told THEN ended_at <= {_AGO} {CALM}
        ELSE ended_at IS NULL AND began_at <= {_AGO} (%(patience)s::json ->> source)::float8 END
    FOR UPDATE SKIP LOCKED
)
RETURNING *
"""  # noqa: S608
_UNDECIDED = f"""
SELECT FROM operations_notice
WHERE deployment = ANY(%(names)s::text[]) AND receiver = ANY(%(receivers)s::text[]) AND CASE
    WHEN told THEN ended_at > {_AGO} {CALM}
    ELSE ended_at IS NULL AND began_at > {_AGO} (%(patience)s::json ->> source)::float8 END
LIMIT 1
"""
_SENT = """
WITH ended AS (DELETE FROM operations_notice WHERE id = ANY(%(ids)s) AND told AND %(is_end)s)
UPDATE operations_notice SET told = true, taken_until = NULL WHERE id = ANY(%(ids)s) AND NOT told
"""
_POSTPONE = """
UPDATE operations_notice SET taken_until = statement_timestamp() + %(seconds)s * interval '1 second'
WHERE id = ANY(%(ids)s)
"""


def record(
    source: str,
    findings: Sequence[Finding],
    receivers: Sequence[Receiver],
    unknown: Iterable[str] = (),
) -> None:
    """Store the problems that a check has found, and end those that it no longer finds.

    :param unknown: subjects of which the check knows nothing, so that their problems don't end
    """
    problems = {_stored(each.subject): each for each in findings if not each.advice}
    problems.pop("", None)
    check = {"names": deployments.spellings(), "source": source}
    if problems:
        found = [{"subject": subject} | texts_of(each) for subject, each in problems.items()]
        digests = [receiver.digest for receiver in receivers]
        execute(_BEGIN, check | {"found": json.dumps(found), "receivers": digests})
    if not any(finding.hides_others for finding in findings):
        hidden = [_stored(each.stands_for) + " " for each in findings if each.stands_for]
        lasting = [*problems, *map(_stored, unknown)]
        execute(_END, check | {"subjects": lasting, "hidden": hidden})


def lasts(source: str) -> bool:
    """Return whether a problem of this check has begun, and has not ended."""
    return bool(fetch_all(_LASTING, {"names": deployments.spellings(), "source": source}))


def _stored(subject: str) -> str:
    return one_line(subject)[:300]


def take(receiver: Receiver, patience: Mapping[str, float]) -> list[Row]:
    """Reserve and return the notices that are due for this receiver.

    A row with ``told`` announces the end of its problem, and any other row the beginning.

    :param patience: by check, the seconds for which a problem must have lasted
    """
    execute(_FORGET, {})
    whose = {"names": deployments.spellings(), "receiver": receiver.digest}
    rows = fetch_all(_TAKE, whose | {"patience": json.dumps(patience)})
    return sorted(rows, key=lambda row: row["id"])


def any_undecided(receivers: Sequence[Receiver], patience: Mapping[str, float]) -> bool:
    """Whether any problem has begun or ended too recently for a notification to be due yet."""
    whose = {"names": deployments.spellings(), "receivers": [r.digest for r in receivers]}
    return bool(fetch_all(_UNDECIDED, whose | {"patience": json.dumps(patience)}))


def mark_sent(rows: Sequence[Row]) -> None:
    """Mark notices as sent. Either all of them say that a problem began, or that it ended."""
    execute(_SENT, {"ids": [row["id"] for row in rows], "is_end": rows[0]["told"]})


def postpone(rows: Sequence[Row]) -> None:
    execute(_POSTPONE, {"ids": [row["id"] for row in rows], "seconds": RETRY_AFTER})
