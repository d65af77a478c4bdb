"""The database that the tests of one file use in turn.

A copy of the template costs more CPU time than most tests, and so does the first use of each table
on a new connection. So the next test of the file gets the same database with the template's rows,
and often the same connection. Each file begins with a new copy, so no file depends on which ran
before it.
"""

from contextlib import suppress

import psycopg
from django.db import connections
from psycopg.pq import TransactionStatus

from tests.lab.waiting import wait_until

#: Objects with a lower id belong to PostgreSQL itself.
_OURS = 16384
#: By catalog, the column that tells whose a row is.
_CATALOGS = {
    "pg_attribute": "attrelid",
    "pg_class": "oid",
    "pg_constraint": "oid",
    "pg_default_acl": "oid",
    "pg_namespace": "oid",
    "pg_proc": "oid",
    "pg_statistic": "starelid",
    "pg_trigger": "oid",
}
#: Changes with every row that is inserted, updated or deleted.
_VERSIONS = "SELECT count(*) || ' ' || sum(xmin::text::bigint) FROM {}"
#: A change of any of these needs a new copy.
_STATE = [
    *(_VERSIONS.format(f"{name} WHERE {column} >= {_OURS}") for name, column in _CATALOGS.items()),
    # VACUUM and ANALYZE change these in place.
    f"SELECT sum(reltuples) || ' ' || sum(relpages) FROM pg_class WHERE oid >= {_OURS}",
    "SELECT d::text FROM pg_database d WHERE datname = current_database()",
    _VERSIONS.format("pg_db_role_setting"),
    "SELECT nspacl::text FROM pg_namespace WHERE nspname = 'public'",
]
_PAGES = f"""
SELECT oid::regclass::text, pg_relation_size(oid) / 8192 FROM pg_class
WHERE relkind = 'r' AND oid >= {_OURS} AND pg_relation_size(oid) > 0
"""
#: PostgreSQL plans for so many pages in a new table. With more, plans would differ from a copy's.
_MOST_PAGES = 10
_SEQUENCES = """
SELECT string_agg(
    format('setval(%s, %s, %L)', seqrelid, coalesce(last, seqstart), last IS NOT NULL), ', '
) FROM pg_sequence, pg_sequence_last_value(seqrelid) last
"""
_ROWS = "SELECT json_agg({0})::text FROM {0}"
_INSERT = """
INSERT INTO {0} OVERRIDING SYSTEM VALUE SELECT * FROM json_populate_recordset(NULL::{0}, %s)
"""
_END_OTHER_SESSIONS = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE datname = current_database() AND pid NOT IN (pg_backend_pid(), %s)
"""
_SESSION_STATE = """
SELECT FROM pg_settings WHERE source = 'session'
UNION ALL SELECT FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()
UNION ALL SELECT WHERE current_user <> session_user
"""


class ReusedDatabase:
    def __init__(self, postgres, name, template):
        self._postgres, self.name, self._template = postgres, name, template
        #: The file whose tests may reuse it.
        self._file = None
        #: Of the superuser, who can delete rows without firing triggers.
        self._session = None
        #: The rows that the migrations have stored, such as groups, and their versions, by table.
        self._seeds, self._versions = {}, {}
        self._state, self._restart = (), ""

    def prepare(self, file=None):
        """Make it equal to the template. Without a ``file`` it is a copy for a single test."""
        if file is not None and file == self._file:
            with suppress(psycopg.Error):  # for example, the last test restarted the server
                if self._restore():
                    return
        connections["default"].close()
        self.forget()
        self._postgres.create(self.name, self._template)
        if file is not None and self._postgres.is_ours:
            self._remember(file)

    def forget(self):
        """The next test gets a new copy."""
        if self._session:
            self._session.close()
        self._file = self._session = None

    def _remember(self, file):
        self._file, self._session = file, self._postgres.connect(self.name)
        self._session.execute("SET session_replication_role = replica; SET lock_timeout = '1s'")
        seeded = [table for table, _ in self._session.execute(_PAGES)]
        self._seeds = dict(zip(seeded, self._values(map(_ROWS.format, seeded)), strict=True))
        self._versions = self._versions_of_seeds()
        self._state = self._values(_STATE)
        (self._restart,) = self._values([_SEQUENCES])

    def _values(self, queries):
        columns = ", ".join(f"({query})" for query in queries)
        return self._session.execute(f"SELECT {columns}", prepare=True).fetchone()

    def _versions_of_seeds(self):
        versions = self._values(map(_VERSIONS.format, self._seeds))
        return dict(zip(self._seeds, versions, strict=True))

    def _restore(self):
        """Return False if the last test did more than to change a few rows."""
        session, kept = self._session, _kept_backend(connections["default"])
        wait_until(lambda: not session.execute(_END_OTHER_SESSIONS, [kept]).rowcount, every=0.002)
        if self._values(_STATE) != self._state:
            return False
        kept_seeds = dict(self._versions_of_seeds().items() & self._versions.items())
        used = {name: pages for name, pages in session.execute(_PAGES) if name not in kept_seeds}
        if any(pages > _MOST_PAGES for pages in used.values()):
            return False
        deletes = "".join(f"DELETE FROM {table}; " for table in used)
        session.execute(f"{deletes}SELECT pg_stat_reset(), {self._restart}")
        for table in self._seeds.keys() - kept_seeds.keys():
            session.execute(_INSERT.format(table), [self._seeds[table]])
        self._versions = self._versions_of_seeds()
        return True


def _kept_backend(database):
    """Close Django's connection unless it is as good as new. Return its process id, or 0."""
    raw = database.connection
    if raw is not None and not database.pool:
        wanted, info = database.get_connection_params(), raw.info
        with suppress(psycopg.Error):
            if (
                info.transaction_status == TransactionStatus.IDLE
                and raw.autocommit
                and not database.in_atomic_block
                and raw.cursor_factory is wanted["cursor_factory"]
                and (info.dbname, info.user) == (wanted["dbname"], wanted["user"])
                and (info.port, info.options) == (int(wanted["port"]), wanted.get("options", ""))
                and not raw.execute(_SESSION_STATE).rowcount
            ):
                return info.backend_pid
    database.close()
    return 0
