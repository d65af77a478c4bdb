"""Adapts a stored argument to its handler after a deploy has added or removed ``batch``.

With ``batch``, a call stores one item under the name of the handler's list parameter. Without
``batch``, the same name holds a whole list. A call may be waiting while a deploy changes the
option.

``is_item`` says whether the caller stored the argument as an item. It is None if nothing was
recorded, and then the annotation decides.
"""

from typing import Any

from operations.definitions.records import UnknownField
from operations.definitions.signature import Annotation, Signature

_COLLECTIONS = (list, tuple, set, frozenset)


def as_item(signature: Signature, value: Any, *, is_item: bool | None, is_renamed: bool) -> Any:
    """Return the value as an item for a handler that takes batches.

    :raises UnknownField: the value is not such an item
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
    """Guess whether a stored argument is the handler's whole list, and not one batch item.

    The guess is needed for calls that were stored without ``is_item``. The whole list is usual.
    """
    if isinstance(value, _COLLECTIONS):
        return not (item.may_be_collection and _fits(item, value)) or _fits(whole, value)
    # A string never counts as the whole list. It is iterable, but the handler doesn't expect to
    # loop over characters.
    return not isinstance(value, str) and _fits(whole, value)


def _fits(annotation: Annotation, value: Any) -> bool:
    try:
        annotation.fit(value)
    except ValueError:
        return False
    return True
