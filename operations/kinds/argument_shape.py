"""Gives a stored argument the shape that the handler expects, after ``batch`` was added or removed.

With ``batch``, an operation stores one item under the name of the handler's list. Without it, the
same name holds a whole list. An operation may wait while a deploy changes one into the other.

``is_item`` below is what the caller has recorded about the argument. Release 0.6 recorded nothing,
and then it is None, and the annotation decides.
"""

from typing import Any

from operations.kinds.records import UnknownField
from operations.kinds.signature import Annotation, Signature

_COLLECTIONS = (list, tuple, set, frozenset)


def as_item(signature: Signature, value: Any, *, is_item: bool | None, is_renamed: bool) -> Any:
    """Return the value as an item for a handler that takes batches.

    :raises UnknownField: it is not one
    """
    ((name, item),) = signature.annotations.items()
    may_be_whole_list = not is_item and isinstance(value, _COLLECTIONS)
    if not (is_renamed or may_be_whole_list):
        return value
    if not (is_item is False and item.hint is Any) and _fits(item, value):
        return item.fit(value)
    raise UnknownField(
        f"The stored argument is not an item of {name!r}. "
        "Only a handler with the earlier signature can run it."
    )


def as_argument(signature: Signature, name: str, value: Any, *, is_item: bool | None) -> Any:
    """Return the value for a parameter of a handler that takes no batches.

    An item of an earlier batch becomes a list of one, if the parameter is a list of such items.

    :raises UnknownField: it is an item, and the annotation does not show how to pass it
    """
    whole = signature.annotations[name]
    item = whole.of_items
    if is_item is False or (not is_item and (item is None or _is_whole(whole, item, value))):
        return value
    if item is not None and _fits(item, value):
        return [item.fit(value)]
    if item is None and whole.hint is not Any and _fits(whole, value):
        return whole.fit(value)
    raise UnknownField(
        f"The stored argument is a single item, which {name!r} does not take. "
        "Restore batch, or annotate the parameter with the item's type or a list of it."
    )


def _is_whole(whole: Annotation, item: Annotation, value: Any) -> bool:
    """Whether a value without a record is the whole argument, as it nearly always is."""
    if isinstance(value, _COLLECTIONS):
        return not (item.may_be_collection and _fits(item, value)) or _fits(whole, value)
    # A string is iterable too, but a handler that loops over it has not expected one.
    return not isinstance(value, str) and _fits(whole, value)


def _fits(annotation: Annotation, value: Any) -> bool:
    try:
        annotation.fit(value)
    except ValueError:
        return False
    return True
