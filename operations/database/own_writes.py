"""Tells which rows the session's open transaction has written, and nobody else can see yet."""

#: The condition for a row with the alias ``o``. A visible row whose transaction is still in
#: progress was written by this one, or by one of its savepoints, which have slightly higher ids.
#: ``xmin`` is the low 32 bits of that id.
IS_UNCOMMITTED = """(
    SELECT CASE WHEN ahead < 1000000
        THEN pg_xact_status((own + ahead)::text::xid8) = 'in progress' END
    FROM (SELECT pg_current_xact_id_if_assigned()::text::bigint AS own) AS transaction,
        LATERAL (SELECT (o.xmin::text::bigint - own) & 4294967295 AS ahead) AS distance
)"""
