"""Turns a search in the list of dead letters into a filter.

"Replay all that match" gets that filter, so a decision means what the list has shown.
"""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace

from operations.controls import argument_search, copied_text, kind_names
from operations.dead_letters import groups
from operations.diagnostics.figures import history
from operations.models import Operation
from operations.selection import letter_filter
from operations.selection.filter_fields import InvalidFilter
from operations.selection.letter_filter import LetterFilter

#: Dead letters whose ids fit into the address of a decision.
NAMED = 200


def narrowed(letters: LetterFilter, text: str) -> LetterFilter:
    """Add the first reading of a text that finds a letter to the list's other filters.

    :raises InvalidFilter: too many letters have the text in an argument, or it is the short name
        of several tasks that have letters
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
    return _of_short_name(letters, text) or replace(letters, id=(0,))  # no ids would mean all


def _if_any(letters: LetterFilter, name: str, value: str) -> LetterFilter | None:
    """Add one filter to the others, unless no letter would be left."""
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
    yield "id", text
    if len(argument_search.pairs_in(text)) == 1 and not text.endswith(copied_text.CUT):
        yield "where", text
    yield "error", text
    if len(signatures := groups.signatures_starting(text)) == 1:
        yield "group", signatures[0]
