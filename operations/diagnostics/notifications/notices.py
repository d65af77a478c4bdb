"""One row for each problem and receiver, so that it is told once however many processes look.

A sender takes rows for a while, and notes afterwards what it has sent. If it dies in between, the
message is sent again rather than lost.
"""

import json
from collections.abc import Sequence

from operations.database import Row, execute, fetch_all
from operations.diagnostics.doctor import Finding
from operations.diagnostics.notifications.wording import link_to
from operations.diagnostics.receivers import Receiver
from operations.states import deployments
from sekali.one_line import one_line

#: Seconds for which a sender has its rows, and after which a failed message is tried again.
TAKEN_FOR, RETRY_AFTER = 300, 60

_AGO = "statement_timestamp() - interval '1 second' *"
#: A problem that returns before its end was told has never ended.
_BEGIN = """
INSERT INTO operations_notice AS old
    (deployment, receiver, source, subject, problem, action, link, began_at, told)
SELECT %(deployment)s, receiver, %(source)s, subject, problem, action, link,
    statement_timestamp(), false
FROM unnest(%(receivers)s::text[]) AS receiver,
    json_to_recordset(%(found)s) AS found (subject text, problem text, action text, link text)
ORDER BY receiver, subject
ON CONFLICT (deployment, receiver, source, subject) DO UPDATE
SET problem = excluded.problem, action = excluded.action, link = excluded.link, ended_at = NULL
WHERE NOT old.told OR old.ended_at IS NOT NULL
"""
#: Also for a receiver that was removed from the setting, whose rows would otherwise stay for ever.
_END = """
UPDATE operations_notice SET ended_at = statement_timestamp()
WHERE deployment = %(deployment)s AND source = %(source)s AND ended_at IS NULL
  AND subject <> ALL(%(subjects)s::text[]) AND NOT subject ^@ ANY(%(hidden)s::text[])
"""
_IS_FREE = "(taken_until IS NULL OR taken_until < statement_timestamp())"
_FORGET = f"""
DELETE FROM operations_notice
WHERE ended_at <= {_AGO} CASE WHEN told THEN 86400 ELSE %(calm)s END AND {_IS_FREE}
"""  # noqa: S608
_TAKE = f"""
UPDATE operations_notice SET taken_until = statement_timestamp() + interval '{TAKEN_FOR} seconds'
WHERE id IN (
    SELECT id FROM operations_notice
    WHERE deployment = %(deployment)s AND receiver = %(receiver)s AND {_IS_FREE} AND CASE
        WHEN told THEN ended_at <= {_AGO} %(calm)s
        ELSE ended_at IS NULL AND began_at <= {_AGO} (%(patience)s::json ->> source)::float8 END
    FOR UPDATE SKIP LOCKED
)
RETURNING *
"""  # noqa: S608
_SENT = """
WITH ended AS (DELETE FROM operations_notice WHERE id = ANY(%(ids)s) AND told AND %(is_end)s)
UPDATE operations_notice SET told = true, taken_until = NULL WHERE id = ANY(%(ids)s) AND NOT told
"""
_POSTPONE = """
UPDATE operations_notice SET taken_until = statement_timestamp() + %(seconds)s * interval '1 second'
WHERE id = ANY(%(ids)s)
"""


def record(source: str, findings: Sequence[Finding], receivers: Sequence[Receiver]) -> None:
    """Note the problems that one check finds now. Its other problems have ended."""
    problems = {one_line(each.subject)[:300]: each for each in findings if not each.advice}
    problems.pop("", None)
    check = {"deployment": deployments.common_name(), "source": source}
    if problems:
        found = [
            {
                "subject": subject,
                "problem": one_line(finding.problem),
                "action": one_line(finding.action),
                "link": link_to(finding.page),
            }
            for subject, finding in problems.items()
        ]
        digests = [receiver.digest for receiver in receivers]
        execute(_BEGIN, check | {"found": json.dumps(found), "receivers": digests})
    if not any(finding.hides_others for finding in findings):
        hidden = [finding.stands_for for finding in findings if finding.stands_for]
        execute(_END, check | {"subjects": list(problems), "hidden": hidden})


def take(receiver: Receiver, patience: dict[str, float], calm: float) -> list[Row]:
    """What this receiver is yet to hear. A row with ``told`` stands for the end of its problem.

    :param patience: by check, the seconds for which a problem must have lasted
    :param calm: the seconds for which one must have been gone
    """
    execute(_FORGET, {"calm": calm})
    whose = {"deployment": deployments.common_name(), "receiver": receiver.digest}
    rows = fetch_all(_TAKE, whose | {"patience": json.dumps(patience), "calm": calm})
    return sorted(rows, key=lambda row: row["id"])


def mark_sent(rows: Sequence[Row]) -> None:
    """For the rows of one message, which are all beginnings or all ends."""
    execute(_SENT, {"ids": [row["id"] for row in rows], "is_end": rows[0]["told"]})


def postpone(rows: Sequence[Row]) -> None:
    execute(_POSTPONE, {"ids": [row["id"] for row in rows], "seconds": RETRY_AFTER})
