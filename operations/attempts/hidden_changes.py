"""The tables and views that may change a session, through a trigger or a function in the view.

Most triggers only write rows. Counting them all would make every job that touches an audited table
keep its connection, so their source decides, with that of everything that it names.
"""

import re
from typing import Any

import psycopg

#: Whether it is a table or view, its name, and its source or the names of what it uses. A view's
#: definition could be read only with a lock, and ``pg_depend`` leaves out built-in functions.
_DEFINITIONS = r"""
SELECT false, proname::text, prosrc FROM pg_proc JOIN pg_language ON pg_language.oid = prolang
WHERE (lanispl OR lanname = 'sql') AND pronamespace::regnamespace::text <> ALL(%(built_in)s)
UNION SELECT true, relname, proname FROM pg_trigger
    JOIN pg_class ON pg_class.oid = tgrelid JOIN pg_proc ON pg_proc.oid = tgfoid
WHERE NOT tgisinternal
UNION SELECT true, own.relname, COALESCE(proname || '(', used.relname)
FROM pg_rewrite JOIN pg_class AS own ON own.oid = ev_class
    CROSS JOIN regexp_matches(ev_action::text, ':(funcid|relid) (\d+)', 'g') AS found
    LEFT JOIN pg_proc ON found[1] = 'funcid' AND pg_proc.oid = found[2]::oid
    LEFT JOIN pg_class AS used ON found[1] = 'relid' AND used.oid = found[2]::oid
WHERE own.relnamespace::regnamespace::text <> ALL(%(built_in)s) AND own.relkind <> 'm'
"""
_COMMENT = re.compile(r"--[^\n]*|/\*.*?\*/", re.DOTALL)
_CHANGES_SESSION = re.compile(
    r"\bset_config\s*\((?!(?:(?!set_config)[^;])*,\s*true\s*\)\s*(?:;|$))"
    r"|(?:^|[;']|\b(?:begin|then|else|loop)\b)\s*(?:set\s+(?!local\b|constraints\b)|listen\s)"
    r"|\bpg_(?:try_)?advisory_lock|\btemp(?:orary)?\s+table\b"
)


def words(text: str) -> list[str]:
    return re.findall(r"[\w$]+", text)


def relations(raw: psycopg.Connection[Any]) -> set[str]:
    """Their names in lower case, and without a schema."""
    built_in = {"built_in": ["pg_catalog", "information_schema"]}
    rows = psycopg.ClientCursor(raw).execute(_DEFINITIONS, built_in).fetchall()
    sources = [(name.lower(), _COMMENT.sub(" ", text or "").lower()) for _, name, text in rows]
    changing: set[str] = set()
    found = {name for name, text in sources if _CHANGES_SESSION.search(text)}
    while found:
        changing |= found
        found = {name for name, text in sources if not found.isdisjoint(words(text))} - changing
    return changing & {name.lower() for is_relation, name, _ in rows if is_relation}
