"""Tells the name of a dependency from a message that was given in its place.

``DependencyError(f"Cannot fetch {link}")`` passes users' text as the name. Viewers must not read
that text, an erasure must find it, and it must not become the label of a metric.
"""

from collections.abc import Callable

from operations.definitions import registry
from operations.dependencies import dependency
from sekali import hidden_text


def declared() -> set[str]:
    """Return the name of each ``Dependency``, and the names in the option ``dependencies``."""
    return set(dependency.names()).union(*(kind.dependencies for kind in registry.kinds()))


def name_in(text: str) -> str:
    """Return the text if it is shaped like a name or is declared, and otherwise an empty string."""
    return text if hidden_text.is_code(text) or text in declared() else ""


#: :func:`name_in` as SQL, for the column ``dependency``. Its parameter is :func:`declared`.
NAME_IN_COLUMN = f"""CASE
    WHEN dependency ~ '{hidden_text.CODE}' OR dependency = ANY(%(declared)s::text[])
    THEN dependency ELSE '' END"""


def shown(stored: str, as_message: Callable[[str], str]) -> str:
    """Return a stored name for display. Dead letters and older rows may hold a message instead.

    :param as_message: removes from a message what the reader must not see
    """
    return stored and (name_in(stored) or as_message(stored))
