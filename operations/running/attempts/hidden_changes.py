"""Finds the tables and views whose triggers, policies or functions may change a database session.

Such a change is, for example, a ``SET`` or an advisory lock. Most triggers only write rows.
Counting them all would make every attempt that touches an audited table keep its connection. So
this module searches their source, and the source of everything that they name.
"""

import re
from typing import Any

import psycopg

#: Lists the project's tables, views and functions. Each row says whether the object is a table or
#: view, gives its name, and has its source or the name of something that it uses.
#:
#: The query reads parse trees, because a view's definition can be read only with a lock, and
#: ``pg_depend`` leaves out built-in functions. A table also uses its partitions, its domains, and
#: the tables to which its changes cascade. A domain counts as a table, because a cast names it. JIT
#: is off, since compiling this query would take seconds.
_DEFINITIONS = r"""
SET LOCAL jit = off;
WITH own AS (SELECT oid FROM pg_namespace WHERE nspname <> ALL(%(built_in)s)), trees AS (
    SELECT ev_class AS relation, ev_action::text AS tree FROM pg_rewrite
    UNION ALL SELECT polrelid, concat(polqual, polwithcheck) FROM pg_policy
    UNION ALL SELECT adrelid, adbin::text FROM pg_attrdef
    UNION ALL SELECT tgrelid, tgqual::text FROM pg_trigger WHERE tgqual IS NOT NULL
    UNION ALL SELECT conrelid, conbin::text FROM pg_constraint WHERE contype = 'c'
    UNION ALL SELECT inhparent, ':relid ' || inhrelid FROM pg_inherits
    UNION ALL SELECT confrelid, ':relid ' || conrelid FROM pg_constraint
    WHERE confdeltype IN ('c', 'n', 'd') OR confupdtype IN ('c', 'n', 'd')
), parts AS (
    SELECT true AS is_relation, relname AS name, tree FROM trees JOIN pg_class ON oid = relation
    WHERE relnamespace IN (TABLE own) AND relkind <> 'm'
    UNION ALL SELECT false, proname, prosqlbody::text FROM pg_proc WHERE pronamespace IN (TABLE own)
    UNION ALL SELECT true, typname, conbin::text FROM pg_constraint
    JOIN pg_type ON pg_type.oid = contypid WHERE typnamespace IN (TABLE own)
)
SELECT false, proname::text, concat(prosrc, array_to_string(ARRAY[''] || proconfig, ';set local '))
FROM pg_proc JOIN pg_language ON pg_language.oid = prolang
WHERE (lanispl OR lanname = 'sql') AND pronamespace IN (TABLE own)
UNION SELECT true, relname, proname FROM pg_trigger
    JOIN pg_class ON pg_class.oid = tgrelid JOIN pg_proc ON pg_proc.oid = tgfoid
WHERE NOT tgisinternal
UNION SELECT true, relname, typname FROM pg_type
    JOIN pg_depend ON refclassid = 'pg_type'::regclass AND refobjid IN (pg_type.oid, typarray)
    JOIN pg_class ON classid = 'pg_class'::regclass AND pg_class.oid = objid
WHERE typtype = 'd' AND typnamespace IN (TABLE own)
UNION SELECT true, typname, typbasetype::regtype::text FROM pg_type
WHERE typtype = 'd' AND typnamespace IN (TABLE own)
UNION SELECT is_relation, name, COALESCE(
    (SELECT proname || '(' FROM pg_proc WHERE found[1] = 'funcid' AND oid = found[2]::oid),
    (SELECT relname FROM pg_class WHERE found[1] = 'relid' AND oid = found[2]::oid)
) FROM parts, regexp_matches(tree, ':(funcid|relid) (\d+)', 'g') AS found
"""
COMMENT = re.compile(r"--[^\n]*|/\*.*?\*/", re.DOTALL)
_CHANGES_SESSION = re.compile(
    r"\bset_config\s*\((?!(?:(?!set_config)[^;])*,\s*true\s*\)\s*(?:;|$))"
    r"|(?:^|[;'$]|\b(?:begin|then|else|loop)\b)"
    r"\s*(?:(?:re)?set\s+(?!local\b|constraints\b)|listen\s)"
    r"|\bpg_(?:try_)?advisory_lock|\btemp(?:orary)?\s+table\b"
)
_CHANGES_TRANSACTION = re.compile(
    rf"{_CHANGES_SESSION.pattern}|set_config|\bset\s+local\b(?!\s+\w+\s*(?:=|to\b))"
)
#: Finds the type names that exist in several schemas. Every table is also a type, so that includes
#: the tables that each tenant's schema repeats.
_AMBIGUOUS_TYPES = "SELECT typname::text FROM pg_type GROUP BY typname HAVING count(*) > 1"
_DECLARATIONS = re.compile(r"\bdeclare\b(.*?)\bbegin\b", re.DOTALL)


def words(text: str) -> list[str]:
    return re.findall(r"[\w$]+", text)


def _word_of(name: str) -> str:
    """Return the word to search SQL for: the name's longest, such as "order" in "order-line"."""
    return max(words(name.lower()), key=len, default=name)


def relations(raw: psycopg.Connection[Any], *, despite_reset: bool = False) -> set[str]:
    """Return the tables and views that may change a session, in lower case and without a schema.

    :param despite_reset: include those that leave a trace which ``DISCARD ALL`` does not remove: a
        custom setting that was made for one transaction, or the compiled type of a variable
    """
    changes = _CHANGES_TRANSACTION if despite_reset else _CHANGES_SESSION
    built_in = {"built_in": ["pg_catalog", "information_schema"]}
    cursor = psycopg.ClientCursor(raw).execute(_DEFINITIONS, built_in)
    cursor.nextset()
    rows = cursor.fetchall()
    sources = [(_word_of(name), COMMENT.sub(" ", text or "").lower()) for _, name, text in rows]
    changing: set[str] = set()
    found = {name for name, text in sources if changes.search(text)}
    if despite_reset:
        found |= _declaring_ambiguous_types(raw, sources)
    while found:
        changing |= found
        found = {name for name, text in sources if not found.isdisjoint(words(text))} - changing
    return changing & {_word_of(name) for is_relation, name, _ in rows if is_relation}


def _declaring_ambiguous_types(
    raw: psycopg.Connection[Any], sources: list[tuple[str, str]]
) -> set[str]:
    """Return the functions that have a variable whose type may depend on the search path.

    PL/pgSQL resolves a type such as ``payment.amount%TYPE`` once for each session. The next tenant
    on that session would get the type of the first.
    """
    ambiguous = {_word_of(name) for (name,) in psycopg.ClientCursor(raw).execute(_AMBIGUOUS_TYPES)}
    return {
        name
        for name, text in sources
        for declarations in _DECLARATIONS.findall(text)
        if not ambiguous.isdisjoint(words(declarations))
    }
