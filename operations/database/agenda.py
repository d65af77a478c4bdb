"""Asks in one statement which of the dispatcher's searches would find anything.

Nearly all of them find nothing in nearly every round. So the agenda remembers the searches that
duties make through ``database.search()`` or ``finds()``, and at the start of a round it asks those
that it expects. It runs their own SQL with their own values, and so it can't find less than they
would. A search is left out only if that very search has just found nothing. Once a duty has found
work, all later ones of that round search for themselves, since it may have made something due.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from django.db import connection

from operations.database.prepared import Row

#: The rounds after which a search that nobody makes any more is forgotten.
KEPT_FOR = 100


@dataclass(eq=False)
class _Search:
    #: With its values written in.
    text: str
    #: The number of the last round that has made it, and how many rounds earlier the one before.
    round: int
    interval: int = 1

    @property
    def expected_in(self) -> int:
        """The next round that may make it. A longer interval varies with the length of rounds."""
        return self.round + self.interval - (1 if self.interval > 5 else 0)


class Agenda:
    """The searches of one dispatcher."""

    def __init__(self) -> None:
        self._searches: dict[tuple[str, str], _Search] = {}
        self._round = 0
        self._empty: set[_Search] = set()

    @contextmanager
    def round(self) -> Iterator[None]:
        """Remember the searches in this block, and spare it those that :meth:`ask` rules out."""
        self._round += 1
        token = _current.set(self)
        try:
            yield
        finally:
            _current.reset(token)
            self._empty = set()

    def ask(self, fetch: Callable[[str], list[Row]]) -> None:
        """Ask what is due. If that fails, nothing is ruled out."""
        if asked := self._expected():
            # EXISTS would drop a search's ORDER BY, which keeps PostgreSQL on the right index.
            parts = (
                f"(SELECT {number} AS number FROM ({search.text}) AS found LIMIT 1)"  # noqa: S608
                for number, search in enumerate(asked)
            )
            found = {asked[row["number"]] for row in fetch(" UNION ALL ".join(parts))}
            self._empty = set(asked) - found

    def _expected(self) -> list[_Search]:
        """Return the searches whose interval is over, and all that are made more often.

        The latter keep the number of different statements small, and so that of their plans. A
        search that is more than a round late is left out: its duty may have found it too costly.
        """
        for key, search in list(self._searches.items()):  # a helper thread may add one
            if self._round - search.round > KEPT_FOR:
                del self._searches[key]
        known = list(self._searches.values())
        searches = [each for each in known if self._round - each.round <= each.interval + 1]
        over = (each.interval for each in searches if self._round >= each.expected_in)
        longest = max(over, default=0)
        return [each for each in searches if each.interval <= longest]

    def _rules_out(self, sql: str, parameters: Row) -> bool:
        key = sql, repr(parameters)
        if (search := self._searches.get(key)) is None:
            search = self._searches[key] = _Search(with_values(sql, parameters), self._round)
        elif search.round != self._round:
            search.interval, search.round = self._round - search.round, self._round
        return search in self._empty


_current: ContextVar[Agenda | None] = ContextVar("agenda", default=None)


def rules_out(sql: str, parameters: Row) -> bool:
    """Whether this read-only query has just found nothing. Outside a round, that is never known.

    A duty that uses this instead of ``database.finds()`` must call :func:`note_work` itself if it
    makes something due for later ones.
    """
    agenda = _current.get()
    return agenda is not None and agenda._rules_out(sql, parameters)


def note_work() -> None:
    """Have all later duties of this round search for themselves."""
    if agenda := _current.get():
        agenda._empty = set()


def with_values(sql: str, values: object) -> str:
    """Return a query that takes no parameters, because it has their values written in."""
    return str(connection.ops.compose_sql(sql, values)).replace("%", "%%")  # type: ignore[attr-defined]
