"""The audit log: which decisions people made, and why.

Entries never change. Pruning deletes them after ``SEKALI_AUDIT_RETENTION``, a year at least.
"""

import json
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any

from operations.models import AuditEntry
from sekali.database import sql_cursor

#: Entries are inserted with raw SQL, because ``bulk_create()`` would be a large part of the cost of
#: a bulk cancel.
_INSERT = """
INSERT INTO operations_auditentry
    (author_id, author_name, reason, refused, action, subject, before, after)
SELECT %(user)s, %(name)s, %(reason)s, false, entry.* FROM jsonb_to_recordset(%(entries)s::jsonb)
    AS entry(action text, subject text, before jsonb, after jsonb)
"""


@dataclass(frozen=True)
class Author:
    """The person who decides: a user, or somebody at the command line.

    :param user: the user's primary key, or None at the command line
    :param run: the id of the bulk action that acts for this person, for each entry's ``after``
    :param part_of: the id of the summary from :func:`record_selection`, also stored in ``after``
    """

    name: str
    user: int | None = None
    run: int | None = None
    part_of: int | None = None


def record(
    author: Author,
    action: str,
    subject: str,
    *,
    reason: str,
    before: dict[str, Any] | None = None,
    after: dict[str, Any] | None = None,
) -> None:
    """Add an entry. Call this in the transaction that carries the decision out.

    :raises ValueError: the reason is empty
    """
    record_each(author, action, [subject], reason=reason, before=before, after=after)


def record_refusal(author: Author, action: str, subject: str, *, reason: str) -> None:
    """Add an entry for an action that didn't happen, because its author lacks a permission."""
    AuditEntry.objects.create(
        author_id=author.user,
        author_name=author.name[:200],
        action=action,
        subject=subject,
        reason=reason,
        refused=True,
    )


def record_selection(author: Author, action: str, count: int, *, reason: str) -> Author:
    """Add a summary entry for an action on several ticked calls that needs no bulk action.

    :returns: the author to use for each call's own entry, which links that entry to the summary
    """
    entry = AuditEntry.objects.create(
        author_id=author.user,
        author_name=author.name[:200],
        action=f"selection.{action}",
        subject=f"{count:,} selected calls",
        reason=reason.strip(),
        refused=False,
    )
    return replace(author, part_of=entry.pk)


def record_each(
    author: Author, action: str, subjects: Iterable[str], *, reason: str, **change: Any
) -> None:
    """Add the same entry for each of several subjects, in one statement."""
    entries = ({"action": action, "subject": subject, **change} for subject in subjects)
    record_all(author, entries, reason=reason)


def record_all(author: Author, entries: Iterable[dict[str, Any]], *, reason: str) -> None:
    """Add several entries, each a dict of ``action``, ``subject``, ``before`` and ``after``."""
    if not reason.strip():
        raise ValueError("A decision needs a reason.")
    if author.run or author.part_of:
        link = {"run": author.run} if author.run else {"part_of": author.part_of}
        entries = [entry | {"after": (entry.get("after") or {}) | link} for entry in entries]
    by = {"user": author.user, "name": author.name[:200], "reason": reason.strip()}
    with sql_cursor() as cursor:
        cursor.execute(_INSERT, {**by, "entries": json.dumps(list(entries))})
