"""Tells which rows this connection's open transaction has written, and nobody else can see yet."""

#: An SQL condition: the current transaction has written the row ``o``. A visible row whose writer
#: is still in progress must come from this transaction, or from one of its savepoints, which have
#: slightly higher ids. ``xmin`` is the low 32 bits of the writer's id.
IS_UNCOMMITTED = """(
    SELECT CASE WHEN ahead < 1000000
        THEN pg_xact_status((own + ahead)::text::xid8) = 'in progress' END
    FROM (SELECT pg_current_xact_id_if_assigned()::text::bigint AS own) AS transaction,
        LATERAL (SELECT (o.xmin::text::bigint - own) & 4294967295 AS ahead) AS distance
)"""
