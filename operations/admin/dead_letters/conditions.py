"""Describes a filter of dead letters for display."""

from collections.abc import Mapping

from django.utils.text import Truncator

from operations.admin.pages import local_text
from operations.operators.dead_letters import groups
from operations.store.controls import kind_names

#: The most characters shown of a filter's value, which may be a list of a thousand ids.
LONGEST = 100


def conditions(query: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return a label and a text for each condition of a filter.

    A cause (``group``) is described by its error, because its signature is only a hash.

    :param query: from ``LetterFilter.as_query``
    """
    shown = dict(query)
    shown |= {name: local_text(shown[name]) for name in shown.keys() & {"since", "until"}}
    if "kind" in shown:
        shown["task"] = kind_names.label(shown.pop("kind"))
    if shown.pop("confirm_names", ""):
        shown["names"] = "confirmed"
    if signature := shown.pop("group", ""):
        shown["cause"] = groups.described(signature)
    return [(name, Truncator(value).chars(LONGEST)) for name, value in shown.items()]
