"""Decides what becomes of each row that has a person's text, and carries that out.

A call that has ended is emptied as a whole, since its other arguments are about the same person.
Any other row is treated as :data:`_RULES` says. A row for which there is no rule stays, and is
reported.
"""

import uuid
from collections import Counter, defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from operations.models.stored_response import PUBLIC_ID
from operations.operators.erasure import personal_data
from operations.operators.erasure.personal_text import PersonalText
from operations.operators.erasure.text_search import Hit, Table, unlogged_cursor
from operations.store.database import fetch_all
from operations.store.ending import chords
from sekali.routing import home_of

# The reasons why a row keeps the text. The report prints them as "Left <reason>: <rows>".
_OPEN = "in open calls"
_DEAD = "in unsettled dead letters"
_NEEDED = "because an open call or chord still needs it"
_KEY = "in keys that still prevent a repeat"
_SCHEDULE = "in schedules"

_HAS_EXPIRED = "expires_at < statement_timestamp()"


@dataclass(frozen=True)
class _Rule:
    """What to do with a table's rows that contain the text. The SQL calls the row ``c``.

    :param reason: what to report for a row that may not be changed
    :param name: SQL for the words by which an operator finds the row, such as "dead letter 7"
    :param is_free: SQL for whether the row may be changed
    :param deletion: SQL that deletes the rows ``%(pks)s``. If empty, the text is replaced instead
    :param is_users: SQL for whether the erasure of the user ``%(owner)s`` deletes the row anyway
    """

    reason: str
    name: str
    is_free: str = "false"
    deletion: str = ""
    is_users: str = "false"


_DELETE_CHORDS = """
WITH chosen AS ({}), parts AS (
    DELETE FROM operations_chordpart WHERE chord IN (TABLE chosen)
)
DELETE FROM operations_chord WHERE id IN (TABLE chosen)
"""
#: Erases a dependency's name from the labels of the attempt metrics. Its counts are added to the
#: series with an empty dependency label, so that no counter falls.
_MERGE_TOTALS = """
WITH gone AS (DELETE FROM operations_ledgertotal WHERE id = ANY(%(pks)s) RETURNING *)
INSERT INTO operations_ledgertotal AS total (name, labels, value)
SELECT name, labels[:3]::text[] || ''::text, sum(value) FROM gone GROUP BY 1, 2
ON CONFLICT (name, labels) DO UPDATE SET value = total.value + excluded.value
"""
_RULES = {
    "idempotencyrecord": _Rule(
        _KEY,
        "'call ' || operation_id",
        f"""{_HAS_EXPIRED} AND (
            SELECT state IN ('done', 'failed', 'cancelled') FROM operations_operation
            WHERE id = operation_id
        )""",
        "DELETE FROM operations_idempotencyrecord WHERE id = ANY(%(pks)s)",
        personal_data.IS_USERS,
    ),
    "storedresponse": _Rule(
        _KEY,
        f"'request ' || {PUBLIC_ID}",
        f"{_HAS_EXPIRED} AND NOT {personal_data.IS_OPEN_REQUEST}",
        f"DELETE FROM operations_storedresponse WHERE id = ANY(%(pks)s) AND {_HAS_EXPIRED}",
        f"{personal_data.IS_USERS_REQUEST} AND NOT {personal_data.IS_OPEN_REQUEST}",
    ),
    "deadletter": _Rule(_DEAD, "'dead letter ' || id", "state IN ('replayed', 'discarded')"),
    "lettergroup": _Rule(_DEAD, "'cause ' || signature", "true"),
    "replayrun": _Rule("in runs that have not ended", "'run ' || id", "finished_at IS NOT NULL"),
    "replayitem": _Rule(_NEEDED, "'run ' || run_id", "true"),
    "apitoken": _Rule(
        "in tokens", "'token ' || id", "true", is_users=personal_data.IS_ISSUED_TO_USER
    ),
    "chord": _Rule(
        _NEEDED,
        "'chord ' || id",
        f"NOT {chords.IS_IN_USE}",
        _DELETE_CHORDS.format("SELECT unnest(%(pks)s::uuid[])"),
    ),
    "chordpart": _Rule(
        _NEEDED,
        "'chord ' || chord",
        f"c.chord NOT IN (SELECT id FROM operations_chord AS c WHERE {chords.IS_IN_USE})",
        _DELETE_CHORDS.format("SELECT chord FROM operations_chordpart WHERE id = ANY(%(pks)s)"),
    ),
    "ratestart": _Rule(
        "in the keys of rates, until their period ends",
        "kind",
        "until < statement_timestamp()",
        "DELETE FROM operations_ratestart WHERE id = ANY(%(pks)s)",
    ),
    "heldvalue": _Rule(
        _NEEDED, "kind", "true", "DELETE FROM operations_heldvalue WHERE id = ANY(%(pks)s)"
    ),
    "rateturn": _Rule(
        _NEEDED, "kind", "true", "DELETE FROM operations_rateturn WHERE id = ANY(%(pks)s)"
    ),
    "unreportedsuccess": _Rule("in results that wait for their backend", "'call ' || operation_id"),
    "throttledkey": _Rule(_NEEDED, "'a rate of ' || kind"),
    "resourcebookmark": _Rule(
        _NEEDED,
        "'a resource'",
        """NOT EXISTS (
            SELECT FROM operations_operation WHERE resource = c.resource AND state = 'running'
        )""",
        "SELECT operations_drop_bookmark(name) FROM unnest(%(pks)s::text[]) AS name",
    ),
    "leaserow": _Rule(
        "in leases that are held",
        "'a lease on ' || host",
        _HAS_EXPIRED,
        f"DELETE FROM locks_lease WHERE key = ANY(%(pks)s) AND {_HAS_EXPIRED}",
    ),
    "leasewaiter": _Rule(
        "in leases that are awaited",
        "'waiter ' || id",
        _HAS_EXPIRED,
        "DELETE FROM locks_waiter WHERE id = ANY(%(pks)s)",
    ),
    "storedschedule": _Rule(_SCHEDULE, "'schedule ' || name", is_users=personal_data.IS_USERS),
    "beatentry": _Rule(_SCHEDULE, "'entry of beat ' || name"),
    "ledgertotal": _Rule("in the labels of metrics", "name", "labels[4] <> ''", _MERGE_TOTALS),
    "auditentry": _Rule("in the audit log, which can't be changed", "'entry ' || id"),
}
#: The rows of these tables are erased or kept together with their call.
_PARTS_OF_CALL = ("operation", "attempt", "attemptlog", "step", "signal", "deadletter")
#: A stored request whose idempotency key is still in use keeps these columns, and loses the text in
#: all others.
_KEY_COLUMNS = frozenset({"key", "owner"})
#: If one of these columns has the text, all are cleared, so that a duplicate request never gets an
#: altered response.
_RESPONSE_COLUMNS = frozenset({"body", "headers", "messages"})

#: Reads whether each call is open, has an unsettled dead letter, or is still needed. A parent needs
#: its children in every attempt, and a compensation needs the call that it undoes. A cancelled
#: call's payload is needed until the error callbacks and the chord in it have been notified.
_CALLS = f"""
SELECT id, kind, letter, state IN ('pending', 'running') AS is_open, (
    SELECT state NOT IN ('done', 'failed', 'cancelled') FROM operations_operation
    WHERE id = (SELECT operation_id FROM operations_step WHERE id = o.parent_step)
) OR id::text IN (
    SELECT payload ->> 'operation' FROM operations_operation
    WHERE state IN ('pending', 'running', 'dead') AND kind LIKE '%%.compensate'
) OR canvas ->> 'part_of' IN (
    SELECT id::text FROM operations_chord AS c WHERE {chords.IS_OPEN}
) OR (
    state = 'cancelled' AND announced IS NULL AND payload -> 'celery' ?| '{{errbacks,chord}}'
) OR state = 'dead' AS is_needed
FROM operations_operation AS o LEFT JOIN LATERAL (
    SELECT id AS letter FROM operations_deadletter
    WHERE operation_id = o.id AND state IN ('open', 'discarding')
) AS unsettled ON true
WHERE id = ANY(%(ids)s) ORDER BY seq
"""


class TextErasure:
    """A plan for erasing the text from the rows of a search. Only :meth:`apply` changes data.

    :param owner: a user who is erased too, and whose idempotency keys and schedules therefore don't
        stay
    """

    def __init__(self, text: PersonalText, hits: Sequence[Hit], owner: Any = None) -> None:
        self._text = text
        #: The calls to empty.
        self.calls: list[uuid.UUID] = []
        #: How many calls are emptied, and how many keep the text, by task or operation.
        self.emptied_kinds: Counter[str] = Counter()
        self.left_kinds: Counter[str] = Counter()
        #: How many other rows lose the text, by the name of their table.
        self.rows: Counter[str] = Counter()
        #: The names of the rows that keep the text, such as "dead letter 7", by the reason.
        self.left: defaultdict[str, list[str]] = defaultdict(list)
        self._to_delete: defaultdict[Table, list[Any]] = defaultdict(list)
        self._to_change: list[Hit] = []

        whole = [hit for hit in hits if hit.columns]
        self._plan_calls([hit for hit in whole if _is_part_of_call(hit)])
        for table, found in _other_rows(whole).items():
            self._plan_rows(table, found, owner)

        #: The names of the rows that stay because they have the text only inside a longer word.
        self.similar = self._name_similar([hit for hit in hits if not hit.columns], owner)

    @property
    def leaves_open_calls(self) -> bool:
        return _OPEN in self.left

    def apply(self) -> None:
        """Erase the text. Call this in the transaction in which the plan was made."""
        personal_data.empty_calls("(SELECT unnest(%(ids)s::uuid[]))", {"ids": self.calls})
        for table, pks in self._to_delete.items():
            with unlogged_cursor(table) as cursor:
                cursor.execute(_rule_of(table).deletion, {"pks": pks})
        for hit in self._to_change:
            self._replace_text(hit)

    def _plan_calls(self, hits: list[Hit]) -> None:
        for row in fetch_all(_CALLS, {"ids": list({hit.call for hit in hits})}):
            if row["letter"]:
                self._leave(_DEAD, f"dead letter {row['letter']} of call {row['id']}")
            elif row["is_open"] or row["is_needed"]:
                self._leave(_OPEN if row["is_open"] else _NEEDED, f"call {row['id']}")
            else:
                self.calls.append(row["id"])
                self.emptied_kinds[row["kind"]] += 1
                continue
            self.left_kinds[row["kind"]] += 1
        # Also replace the text in the columns that an emptied call keeps, such as its scope.
        emptied = set(self.calls)
        self._to_change += [hit for hit in hits if hit.call in emptied]

    def _plan_rows(self, table: Table, hits: list[Hit], owner: Any) -> None:
        rule, meta = _rule_of(table), table._meta
        by_pk = {hit.pk: hit for hit in hits}
        for pk, name, is_free in _read_rows(table, hits, owner):
            hit = by_pk[pk]
            if is_free:
                kept: frozenset[str] = frozenset()
            elif meta.model_name == "storedresponse":
                kept = hit.columns & _KEY_COLUMNS
            else:
                kept = hit.columns
            if kept:
                self._leave(rule.reason, name)
            if kept != hit.columns:
                self.rows[meta.db_table] += 1
            if is_free and rule.deletion:
                self._to_delete[table].append(pk)
            elif kept != hit.columns:
                self._to_change.append(replace(hit, columns=hit.columns - kept))

    def _name_similar(self, hits: list[Hit], owner: Any) -> list[str]:
        calls = {hit.call for hit in hits if _is_part_of_call(hit)} - set(self.calls)
        names = sorted(f"call {id}" for id in calls)
        for table, found in _other_rows(hits).items():
            rows = _read_rows(table, found, owner)
            names += [f"{name} in {table._meta.db_table}" for _, name, _ in rows]
        return [self._text.hidden_in(name) for name in dict.fromkeys(names)]

    def _leave(self, reason: str, name: str) -> None:
        """Record a row that keeps the text.

        The text is hidden in ``name``, which may contain it.
        """
        self.left[reason].append(self._text.hidden_in(name))

    def _replace_text(self, hit: Hit) -> None:
        rows = hit.table._base_manager.using(home_of(hit.table._meta.app_label)).filter(pk=hit.pk)
        old = rows.select_for_update(no_key=True).values(*hit.columns).first() or {}
        new = {name: self._text.removed_from(value) for name, value in old.items()}
        if hit.table._meta.model_name == "storedresponse" and hit.columns & _RESPONSE_COLUMNS:
            new |= dict.fromkeys([*_RESPONSE_COLUMNS, "encrypted"])
        if changed := {name: value for name, value in new.items() if value != old.get(name, ...)}:
            rows.update(**changed)


def _is_part_of_call(hit: Hit) -> bool:
    return hit.call is not None and hit.table._meta.model_name in _PARTS_OF_CALL


def _other_rows(hits: list[Hit]) -> dict[Table, list[Hit]]:
    """Group the matching rows by table, leaving out those that belong to a call."""
    by_table = defaultdict(list)
    for hit in hits:
        if not _is_part_of_call(hit):
            by_table[hit.table].append(hit)
    return by_table


def _read_rows(table: Table, hits: list[Hit], owner: Any) -> list[tuple[Any, str, bool]]:
    """Return ``(pk, name, may be changed)`` for each row that erasing ``owner`` won't delete."""
    rule, meta = _rule_of(table), table._meta
    sql = f"""
    SELECT "{meta.pk.column}", {rule.name}, {rule.is_free} FROM {meta.db_table} AS c
    WHERE "{meta.pk.column}" = ANY(%(pks)s) AND ({rule.is_users}) IS NOT TRUE ORDER BY 1
    """
    parameters = {"pks": [hit.pk for hit in hits], **personal_data.parameters_for(owner)}
    with unlogged_cursor(table) as cursor:
        return list(cursor.execute(sql, parameters))


def _rule_of(table: Table) -> _Rule:
    meta = table._meta
    unchanged = _Rule(f"in {meta.db_table}, which is still in use", f"'row ' || {meta.pk.column}")
    return _RULES.get(str(meta.model_name), unchanged)
