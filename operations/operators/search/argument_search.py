"""Finds calls by a value, or by arguments as lists print them: ``user_id=4711, plan="pro"``."""

import re
from collections.abc import Iterable
from functools import partial
from typing import Any
from uuid import UUID

from django.db.models import Q, QuerySet

from operations.definitions import registry
from operations.definitions.value_text import loaded, printed
from operations.models import Operation
from operations.observability.redaction import HIDDEN
from operations.operators.search import argument_values, copied_text, value_search
from operations.operators.search.copied_text import CUT
from operations.store.controls import kind_names
from sekali import hidden_text

#: Matches a quoted text, which may have been truncated, or the ``name=`` that begins an argument.
_TOKEN = re.compile(r'"(?:[^"\\]++|\\.)*+"?|“[^”]*+”|(?:^|, )(\*?\w++)=')
#: Matches the parts of a printed value that may not be in its stored JSON, such as ``True``,
#: ``Decimal(``, an escape or a truncated last word.
_NOTATION = re.compile(
    rf"{re.escape(HIDDEN)}|\\u[0-9a-f]*|\\.|\b\w++\(|True|False|None|\b[A-Za-z]{{1,8}}{CUT}$"
)


def find(rows: QuerySet[Any], text: str, *, limit: int) -> list[UUID]:
    """Return the ids of the newest rows that show this value or these arguments."""
    return find_spelled(rows, spellings_in(rows, text), limit=limit)


def spellings_in(rows: QuerySet[Any], text: str) -> list[str]:
    """Return the spellings to search for, with curly or with straight quotes.

    A search in several parts calls this once, so that all parts read the quotes alike.
    """
    return copied_text.meant(text, lambda each: find_spelled(rows, [each], limit=1))


def find_spelled(rows: QuerySet[Any], spellings: list[str], *, limit: int) -> list[UUID]:
    """Search as :func:`find` does, for spellings that :func:`spellings_in` has returned."""
    found: set[UUID] = set()
    for text in spellings:
        found.update(value_search.containing(rows, text, limit=limit))
        pairs = pairs_in(text)
        conditions = [condition for _, value in pairs if (condition := _may_hold(value))]
        if conditions:
            candidates = rows.filter(*conditions)
            found.update(value_search.newest(candidates, partial(_shows, pairs=pairs), limit))
    return sorted(found, reverse=True)[:limit]


def pairs_in(text: str) -> list[tuple[str, str]]:
    """Split ``a=1, b=2`` into ``[("a", "1"), ("b", "2")]``. Return ``[]`` for any other text."""
    text = re.sub(rf"(?:, ?\*?\w*{CUT}|,)$", lambda end: CUT * end[0].endswith(CUT), text.strip())
    starts = [token for token in _TOKEN.finditer(text) if token[1]]
    if not starts or starts[0].start():
        return []
    ends = [*(token.start() for token in starts[1:]), len(text)]
    return [(token[1], text[token.end() : end]) for token, end in zip(starts, ends, strict=True)]


def warnings(text: str, found: Iterable[UUID]) -> list[str]:
    """Return a warning for each found task whose decorator may move the searched arguments."""
    names = {name for name, _ in pairs_in(text)}
    tasks = {kind.name: kind.task for kind in registry.kinds() if kind.task and names}
    doubts = {name: task.doubtful_names for name, task in tasks.items() if task.doubtful_names}
    rows = Operation.objects.filter(pk__in=found, kind__in=doubts).values_list("kind", "payload")
    kinds = {kind for kind, payload in rows.iterator(100) if names & doubts[kind](payload)}
    return [
        f"The decorator of {kind_names.label(kind)} may move its arguments. Check that their names "
        "are right before you act on these calls."
        for kind in sorted(kinds)
    ]


def _may_hold(value: str) -> Q | None:
    """Return a condition that preselects the payloads that may have a printed value, or None."""
    if not (value.endswith(CUT) or HIDDEN in value):
        return value_search.holding(value)
    words = re.findall(r"\w+", _NOTATION.sub(" ", value))
    return Q(payload__icontains=max(words, key=len)) if words else None


def _shows(row: Any, pairs: list[tuple[str, str]]) -> bool:
    """Return whether the call has these arguments.

    A value that is hidden from the user matches only if the search has the whole value.
    """
    if _is_listed_with(row, pairs):
        return True
    if any(text.endswith(CUT) for _, text in pairs):
        return False
    with hidden_text.hiding(False):
        return _is_listed_with(row, pairs, compared=True)


def _is_listed_with(row: Any, pairs: list[tuple[str, str]], *, compared: bool = False) -> bool:
    """Return whether lists print these arguments for the row, or for a call in its ``map()``."""
    names = [name for name, _ in pairs]
    calls = [argument_values.named_of(row, names, compared=compared)]
    calls += [named for _, named in argument_values.calls_in(row, names, compared=compared)]
    return any(
        all(name in named and _is_printed_as(named[name], text) for name, text in pairs)
        for named in filter(None, calls)
    )


def _is_printed_as(data: Any, text: str) -> bool:
    if text.endswith(CUT):
        return printed(data).startswith(text.removesuffix(CUT))
    return printed(data) == text or value_search.wanted_by(text).matches(loaded(data))
