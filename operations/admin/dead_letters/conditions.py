"""A filter of dead letters in words for people."""

from collections.abc import Mapping

from django.utils.text import Truncator

from operations.admin.pages import local_text
from operations.controls import kind_names
from operations.dead_letters import groups

#: Characters of a value that are shown. There may be a thousand ids.
LONGEST = 100


def conditions(query: Mapping[str, str]) -> list[tuple[str, str]]:
    """Name each value of a filter. A group has a signature, which tells nobody anything: its error
    stands for it.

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
