"""What a replay run would do, before anybody starts it."""

from collections import Counter
from dataclasses import dataclass, field

from django.db.models import Value
from django.db.models.functions import Coalesce

from operations.choices import LetterState
from operations.dead_letters import effects
from operations.dead_letters.obstacles import find_obstacles
from operations.selection.call_filter import MIXED
from operations.selection.holds import find_holds
from operations.selection.letter_filter import LetterFilter
from sekali.database import sql_cursor

#: Dead letters that are counted at most.
COUNTED = 100_000
#: Dead letters that are looked at one by one. Of more, every n-th is looked at.
EXAMINED = 200
#: How many of them are in memory at once: a payload may be large.
LOADED = 100
#: Users who are named, those with the most operations first.
NAMED = 5


@dataclass(frozen=True)
class Preview:
    """
    :param count: how many dead letters match; at most :data:`COUNTED`
    :param more: more match than were counted
    :param kinds: how many of each kind were counted
    :param examined: how many were looked at; the other values are about these
    :param held: how many would make the run pause itself, by reason
    :param skipped: how many would be skipped, by reason
    :param owners: how many users own the operations
    :param largest_owners: the names of those with the most operations, and how many they own
    :param with_effects: operations that have had effects, and continue with what they find
    :param unknown_effects: operations that are not atomic, and may have had effects
    :param scopes: how many of each tenant were counted, if there are several
    """

    count: int
    more: bool
    kinds: dict[str, int]
    examined: int
    held: dict[str, int]
    skipped: dict[str, int]
    owners: int
    largest_owners: dict[str, int]
    with_effects: int
    unknown_effects: int = 0
    scopes: dict[str, int] = field(default_factory=dict)

    @property
    def total(self) -> str:
        """How many match, for people."""
        return f"more than {self.count:,}" if self.more else str(self.count)


def preview(action: str, letters: LetterFilter, *, force: bool = False) -> Preview:
    """Look at what matches now, with a bounded number of statements. Nothing is changed.

    :param action: a :class:`operations.choices.RunAction`
    :param force: as for the start of a run
    """
    kinds, scopes, more, ids = _count(letters)
    found = letters.letters().filter(state=LetterState.OPEN).order_by("pk")
    mixed = letters.mixed()
    held: Counter[str] = Counter()
    skipped: Counter[str] = Counter()
    owners: Counter[str] = Counter()
    examined = with_effects = unknown_effects = 0
    for start in range(0, len(ids), LOADED):
        part = ids[start : start + LOADED]
        loaded = list(
            found.filter(pk__in=part)
            .select_related("operation__record", "operation__owner")
            .defer("traceback", "body", "headers")
        )
        held.update(find_holds(loaded, action).values())
        obstacles = find_obstacles(loaded, action, force=force)
        skipped.update((obstacles | dict.fromkeys(mixed.intersection(part), MIXED)).values())
        operations = [letter.operation for letter in loaded if letter.operation]
        owners.update(one.owner.get_username() for one in operations if one.owner)
        with_effects += sum(operation.effects_began for operation in operations)
        unknown_effects += sum(map(effects.are_unknown, operations))
        examined += len(loaded)
    return Preview(
        count=sum(kinds.values()),
        more=more,
        kinds=kinds,
        examined=examined,
        held=dict(held.most_common()),
        skipped=dict(skipped.most_common()),
        owners=len(owners),
        largest_owners=dict(owners.most_common(NAMED)),
        with_effects=with_effects,
        unknown_effects=unknown_effects,
        scopes=scopes if len(scopes) > 1 else {},
    )


_COUNT = """
WITH found AS ({found}), counted AS (SELECT *, row_number() OVER () AS number FROM found)
SELECT kind, scope, count(*), (SELECT count(*) > {counted} FROM found), array_agg(id) FILTER (
    WHERE number %% (SELECT (least(count(*), {counted}) - 1) / {examined} + 1 FROM found) = 0)
FROM counted WHERE number <= {counted} GROUP BY kind, scope
"""


def _count(letters: LetterFilter) -> tuple[dict[str, int], dict[str, int], bool, list[int]]:
    """How many of each kind and tenant match, whether there are more, and which to look at."""
    open_ones = letters.letters().filter(state=LetterState.OPEN)
    columns = open_ones.values("id", "kind", scope=Coalesce("operation__scope", Value("")))
    found, parameters = columns[: COUNTED + 1].query.sql_with_params()
    with sql_cursor() as cursor:
        cursor.execute(_COUNT.format(found=found, counted=COUNTED, examined=EXAMINED), parameters)
        rows = cursor.fetchall()
    kinds, scopes = Counter[str](), Counter[str]()
    for kind, scope, count, *_ in rows:
        kinds[kind] += count
        scopes[scope] += count
    return (
        dict(kinds.most_common()),
        dict(scopes.most_common()),
        any(more for *_, more, _ in rows),
        sorted(id for *_, ids in rows for id in ids or ()),
    )
