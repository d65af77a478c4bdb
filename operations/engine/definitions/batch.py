"""The signature and the options of a handler that takes batches.

The handler's only parameter is a list, but each call passes a single item. The operation's schema
therefore has that parameter's name with the type of one item. The same goes for the result.
"""

import typing
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any

from typing_extensions import is_typeddict

from operations.definitions import drf, records
from operations.definitions.kind import Kind
from operations.definitions.signature import Annotation, Signature, alternatives, item_of
from sekali.annotations import resolve, type_hints

LONGEST_WAIT = 3_600


class ItemAnnotation(Annotation):
    """The type of one item of a batch: ``T``, where the handler's annotation is ``list[T]``."""

    @cached_property
    def hint(self) -> Any:
        return item_of(super().hint) or Any

    def is_list(self) -> bool:
        with suppress(NameError):  # the class of the items may be defined further down
            return item_of(resolve(self._written, self._globals)) is not None
        return True


class BatchSignature(Signature):
    """The signature of a batch handler as callers see it, with one item instead of the list.

    :raises TypeError: the function cannot take a batch
    """

    takes_items = True

    def __init__(self, function: Callable[..., Any]) -> None:
        super().__init__(function)
        if self.takes_claim:
            raise TypeError(
                "batch cannot be combined with a 'claim' parameter, because a claim and its steps "
                "belong to one operation."
            )
        if len(self.annotations) != 1:
            raise TypeError("batch needs a handler with one parameter, the list of items.")
        (parameter,) = self._signature.parameters.values()
        self.name, self.item = parameter.name, ItemAnnotation(parameter.annotation, function)
        self.result = result = ItemAnnotation(self._signature.return_annotation, function)
        if not self.item.is_list():
            raise TypeError(f"batch passes a list, so annotate {self.name!r} as list[...].")
        if not result.is_list():
            raise TypeError("batch needs a handler that returns None, or a list of results.")
        self.annotations, self.defaults, self.required = {self.name: self.item}, {}, {self.name}
        item = parameter.replace(kind=parameter.POSITIONAL_OR_KEYWORD, default=parameter.empty)
        self._signature = self._signature.replace(parameters=[item])

    @cached_property
    def item_fields(self) -> set[str] | None:
        """The known fields of an item. None if an item need not be a JSON object."""
        names: set[str] = set()
        for hint in alternatives(self.item.hint):
            cls = typing.get_origin(hint) or hint
            if is_typeddict(cls):
                names.update(type_hints(cls))
            elif isinstance(cls, type) and records.is_record(cls):
                names.update(records.field_names(cls))
            elif cls not in (dict, Mapping):
                return None
        return names

    def arguments_in(self, body: dict[str, Any], url: Mapping[str, Any]) -> dict[str, Any]:
        """Return the handler's arguments from a request's body and URL parameters.

        An item that is a JSON object may be the body itself. URL parameters fill the item's fields.

        :raises ValidationError: the body contradicts the URL
        """
        if (fields := self.item_fields) is None:
            return body
        is_named = fields and self.name not in fields and body.keys() == {self.name}
        item = body[self.name] if is_named else body
        for name in url.keys() & fields if isinstance(item, dict) else ():
            item = {name: url[name], **item}
            if str(item[name]) != str(url[name]):
                raise drf.ValidationError({name: ["This differs from the value in the URL."]})
        return {self.name: item}


def batch_problems(kind: Kind) -> Iterator[str]:
    """Yield an error message for each batch option that is invalid or conflicts with another."""
    if not kind.batch:
        if kind.batch_wait:
            yield "batch_wait needs batch."
        return
    if not 0 <= kind.batch_wait <= LONGEST_WAIT:
        yield f"batch_wait must be from 0 to {LONGEST_WAIT} seconds."
    is_given = {
        "serializer": kind.signature is None,
        "atomic=False": not kind.atomic,
        "concurrency": kind.concurrency != 1,
        "order": kind.order != "any",
        "on_dead": kind.on_dead != "continue",
    }
    for options, why in _NOT_IN_A_BATCH.items():
        if given := [each for each in options if is_given.get(each, vars(kind).get(each))]:
            yield f"batch cannot be combined with {' or '.join(given)}, because {why}."


_NOT_IN_A_BATCH = {
    ("serializer",): "the annotation of the list is the schema of an item",
    ("atomic=False", "compensate"): "a batch has no steps, and is rolled back as a whole",
    ("resource", "concurrency", "order", "on_dead"): "the items of a batch run at the same time",
    ("unique", "debounce", "max_delay", "rate_key", "precondition"): "the items start together",
    ("cron", "every"): "such a schedule passes no item",
}
