"""Turns a search in the list of dead letters into a filter.

"Replay all that match" gets that filter, so it applies to the dead letters that the list shows.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

from operations.models import Operation
from operations.operators.bulk_actions import letter_filter
from operations.operators.bulk_actions.filter_fields import InvalidFilter
from operations.operators.bulk_actions.letter_filter import LetterFilter
from operations.operators.dead_letters import groups
from operations.operators.diagnostics.figures import history
from operations.operators.search import argument_search, copied_text
from operations.store.controls import kind_names

#: The most dead letters that a filter names by id, so that the ids fit into a URL.
NAMED = 200
#: The most characters in a list of ids. The search box cuts a longer one, perhaps within an id.
_LONGEST_LIST = 500


def narrowed(letters: LetterFilter, text: str) -> LetterFilter:
    """Return the filter ``letters``, narrowed by a search text.

    The text is tried as an error, a task, an owner and so on. The first meaning that finds a dead
    letter is used.

    :raises InvalidFilter: too many dead letters have the text in an argument, or the text is the
        short name of several tasks that have dead letters
    """
    for name, value in _readings(letters, text):
        if found := _if_any(letters, name, value):
            return found
    if letters.letters().filter(state=text.lower()).exists():
        return replace(letters, state=text.lower())
    calls = Operation.objects.filter(pk__in=letters.letters().values("operation"))
    having = argument_search.find(calls, text, limit=NAMED + 1)
    if len(having) > NAMED:
        advice = f"More than {NAMED} dead calls have this. Search for one argument, as name=value."
        raise InvalidFilter({"q": [advice]})
    having = having or [call.pk for call in history.find(text)]
    ids = letters.letters().filter(operation__in=having).values_list("pk", flat=True)
    if ids:
        return replace(letters, id=tuple(sorted(ids)))
    # The id 0 matches nothing, whereas an empty tuple would match every dead letter.
    return _of_short_name(letters, text) or replace(letters, id=(0,))


def _if_any(letters: LetterFilter, name: str, value: str) -> LetterFilter | None:
    """Return the filter with ``name=value`` added, or None if no dead letter would match."""
    given = letters.as_query()
    with suppress(InvalidFilter):  # the text is no value of that filter
        found = letter_filter.parse(given | {name: value})
        if given.get(name, value) == value and found.letters().exists():
            return found
    return None


def _of_short_name(letters: LetterFilter, text: str) -> LetterFilter | None:
    found = {
        name: of_task
        for name in kind_names.ending_with(text)
        if (of_task := _if_any(letters, "kind", kind_names.resolved(name)))
    }
    if len(found) > 1:
        raise InvalidFilter({"q": [f"This fits several tasks. Choose from: {', '.join(found)}."]})
    return next(iter(found.values()), None)


def _readings(letters: LetterFilter, text: str) -> Iterator[tuple[str, str]]:
    """Yield the name and the value of each filter that the text may stand for."""
    if letters.letters().filter(error_type=text.partition(":")[0]).exists():
        yield "error", text
    yield "text", text
    yield "kind", kind_names.resolved(text)
    yield "owner", text
    yield "category", text
    if re.fullmatch(r"[0-9,\s]+", text):
        if len(text) > _LONGEST_LIST:
            raise InvalidFilter({"q": ["This list is too long. Use fewer ids, or the command."]})
        with suppress(InvalidFilter):
            yield "id", letter_filter.with_listed_ids({"id": text})["id"]
    if len(argument_search.pairs_in(text)) == 1 and not text.endswith(copied_text.CUT):
        yield "where", text
    yield "error", text
    if len(signatures := groups.signatures_starting(text)) == 1:
        yield "group", signatures[0]
