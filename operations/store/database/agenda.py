"""Asks in one statement which of the dispatcher's searches would find anything.

The dispatcher works in *rounds*. In each, its *duties*, such as rescuing calls, look for work with
read-only queries: the *searches*, made through ``database.search()`` or ``finds()``.

Nearly all searches find nothing in nearly every round. So the agenda remembers them, and at the
start of a round runs those that it expects, as one statement. That statement has each search's own
SQL and values, so it can't miss a row. A search is skipped only if that very search has just found
nothing. Once a duty has found work, no later search of the round is skipped, since the duty may
have made something due.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

from django.db import connection

from operations.store.database.prepared import Row

#: A query is forgotten once the dispatcher hasn't made it for this many rounds.
KEPT_FOR = 100


@dataclass(eq=False)
class _Search:
    #: The search's SQL, with its values written in.
    text: str
    #: ``round`` is the last round that made this search. ``interval`` is the number of rounds
    #: between the last two times.
    round: int
    interval: int = 1

    @property
    def expected_in(self) -> int:
        """The number of the dispatcher's round in which this query is expected to run next.

        A query whose interval is over five rounds is expected a round early, because such intervals
        vary with the duration of rounds.
        """
        return self.round + self.interval - (1 if self.interval > 5 else 0)


class Agenda:
    """Remembers one dispatcher's queries for work, and which of them find nothing this round."""

    def __init__(self) -> None:
        self._searches: dict[tuple[str, str], _Search] = {}
        self._round = 0
        self._empty: set[_Search] = set()

    @contextmanager
    def round(self) -> Iterator[None]:
        """Run the block as one round: remember its searches, and skip those known to be empty."""
        self._round += 1
        try:
            with _current.set(self):
                yield
        finally:
            self._empty = set()

    def ask(self, fetch: Callable[[str], list[Row]]) -> None:
        """Run the expected searches in one statement, and note which of them find nothing.

        If the statement fails, no search is skipped.
        """
        if asked := self._expected():
            # Use LIMIT 1, because EXISTS would drop the ORDER BY that keeps a search on its index.
            parts = (
                f"(SELECT {number} AS number FROM ({search.text}) AS found LIMIT 1)"
                for number, search in enumerate(asked)
            )
            found = {asked[row["number"]] for row in fetch(" UNION ALL ".join(parts))}
            self._empty = set(asked) - found

    def _expected(self) -> list[_Search]:
        """Return the queries that the dispatcher will probably make in this round.

        Those are the queries whose interval is over, and all with a shorter interval. Including the
        latter keeps the number of different combined statements, and so of plans, small. A query
        that is more than a round late is left out: its duty may have found it too costly.
        """
        # Iterate over a copy, since a helper thread may add a search.
        for key, search in list(self._searches.items()):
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
    """Return whether this read-only query found nothing at the start of the current round.

    Outside a round, return False. A duty that uses this instead of ``database.finds()`` must call
    :func:`note_work` itself if it makes something due for later duties.
    """
    agenda = _current.get()
    return agenda is not None and agenda._rules_out(sql, parameters)


def note_work() -> None:
    """Stop skipping searches for the rest of this round, because more work may be due now."""
    if agenda := _current.get():
        agenda._empty = set()


def with_values(sql: str, values: object) -> str:
    """Return a query that takes no parameters, because it has their values written in."""
    return str(connection.ops.compose_sql(sql, values)).replace("%", "%%")  # type: ignore[attr-defined]
