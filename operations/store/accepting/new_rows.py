"""Lists the columns of a new call, and builds every statement that inserts a call.

There are several such statements, because the short ones are much quicker to plan. Each must
account for every column that is listed here, or its module cannot be imported.
"""

NOW = "statement_timestamp()"

#: The columns that are copied from the ``Submission`` attribute of the same name, with their types.
#: Each statement that stores a submission takes all of them, through :func:`copied`.
COPIED = {
    "scope": "text",
    "client": "text",
    "priority": "smallint",
    "request_id": "text",
    "traceparent": "text",
    "captured": "jsonb",
}
#: The columns whose values differ from call to call.
COLUMNS = (
    *("id", "kind", "owner_id", "payload", "validated", "payload_revision", "precondition"),
    *("resource", "rate_key", "unique_key", "on_failure", "parent_step"),
    *("run_after", "not_before", "asleep", "due_at", "sent_at", "expires_at"),
    *("deployment", "queue", "canvas"),
    *COPIED,
)
#: The columns that are the same for every new call, with their values.
FIXED = {
    "state": "'pending'",
    "claimed_by": "''",
    "effects_began": "false",
    **dict.fromkeys(("attempts", "losses", "bugs", "deferrals"), "0"),
    "version": "1",
    "created_at": NOW,
}

#: Maps each column to an SQL expression, or to None if the column keeps its default.
Values = dict[str, str | None]


def insert(**values: str | None) -> str:
    """Return an ``INSERT ... SELECT`` up to its ``FROM``. The new row has the alias ``o``.

    :param values: the :data:`Values` of all :data:`COLUMNS`
    :raises TypeError: a column is missing or unknown
    """
    if wrong := values.keys() ^ set(COLUMNS):
        raise TypeError(f"These columns are missing or unknown: {', '.join(sorted(wrong))}.")
    given = {name: value for name, value in values.items() if value is not None} | FIXED
    names, expressions = ", ".join(given), ", ".join(given.values())
    return f"INSERT INTO operations_operation AS o ({names})\nSELECT {expressions}"


def copied(source: str = "%({})s") -> Values:
    """Return the values of the :data:`COPIED` columns.

    :param source: an SQL expression, with ``{}`` for the column's name
    """
    return {name: f"CAST({source.format(name)} AS {type})" for name, type in COPIED.items()}


def defaults(*names: str) -> Values:
    """Return the values of columns that keep their defaults."""
    return dict.fromkeys(names)


#: The values for a call that is due at once, and has no deadline.
DUE_NOW = defaults("run_after", "asleep", "expires_at") | {"not_before": NOW, "due_at": NOW}
#: The values for a call that has no Celery message of its own.
WITHOUT_MESSAGE = defaults("sent_at", "queue", "canvas")
#: The values for a Celery call that has no owner and no unique key.
PLAIN_CALL = defaults("owner_id", "precondition", "unique_key", "on_failure", "parent_step")
PLAIN_CALL |= {"validated": "''", "payload_revision": "1"}
#: The values for a compensation, which undoes the effects of the call with the alias ``original``.
COMPENSATION: Values = {
    **copied("original.{}"),
    **defaults("priority", "owner_id", "validated", "precondition"),
    **defaults("rate_key", "unique_key", "on_failure"),
    **DUE_NOW,
    **WITHOUT_MESSAGE,
    "payload": "jsonb_build_object('operation', original.id)",
    "payload_revision": "1",
    "deployment": "original.deployment",
    "resource": "original.resource",
}
