"""The options of ``@idempotent``, and the requests to which they apply."""

import re
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from django.http.request import HttpHeaders

#: The attribute of a view class or function that has its options.
ATTRIBUTE = "sekali_idempotent"
UNSAFE_METHODS = ("post", "put", "patch", "delete")
NEEDS_CHOICE = (
    "Without ATOMIC_REQUESTS, @idempotent needs atomic=True or atomic=False.\n"
    "With True, a request with a key runs in a transaction, so its key, rows, calls and response "
    "commit together. Other requests see those rows only after the view has ended, so a lock in a "
    "cache or a count of rows no longer keeps requests apart. Lock a row, or take a Lease.\n"
    "With False, the view commits as it does without a key. If it fails or is killed, duplicates "
    "get 409 until an operator frees the key."
)
NEEDS_MARK = (
    "With atomic=False the key must commit first, but the view runs in a transaction. Under "
    "ATOMIC_REQUESTS, mark it with transaction.non_atomic_requests. If middleware or a decorator "
    "opens the transaction, exempt the view there. Otherwise pass atomic=True."
)
INSIDE_DRF = "@idempotent must be above @api_view, or above the class of a DRF view."
ON_DISPATCH = (
    "On dispatch(), @idempotent would come before the access checks of mixins. "
    "Put it above the class."
)
# A header's name must have no underscore, because servers drop such headers.
_HEADER_NAME = re.compile(r"[A-Za-z0-9-]+")


@dataclass(frozen=True)
class Options:
    """The validated arguments of :func:`~operations.api.idempotent`, which documents each one."""

    required: bool = False
    actions: Collection[str] | None = None
    scope: Callable[[Any], object] | None = None
    key: Callable[[Any], object] | None = None
    atomic: bool | None = None
    header: str | None = None
    field: str | None = None
    ignore: Collection[str] = ()

    def __post_init__(self) -> None:
        given = vars(self)
        for name in ("required", "atomic"):
            if not isinstance(given[name], bool | None):
                raise TypeError(f"{name} takes True or False, not {given[name]!r}.")
        for name in ("scope", "key"):
            if not (given[name] is None or callable(given[name])):
                raise TypeError(f"{name} takes a function of the request, not {given[name]!r}.")
        actions, ignore = given["actions"], given["ignore"]
        if not (actions is None or _is_list_of_names(actions)):
            raise TypeError(f'actions takes a list of names, such as ["create"], not {actions!r}.')
        if not _is_list_of_names(ignore):
            raise TypeError(f'ignore takes a list of names, such as ["captcha"], not {ignore!r}.')
        header, field = given["header"], given["field"]
        if not (header is None or (isinstance(header, str) and _HEADER_NAME.fullmatch(header))):
            raise TypeError(f'header takes a name such as "X-Idempotency-Key", not {header!r}.')
        if not (field is None or (isinstance(field, str) and field)):
            raise TypeError(f'field takes a name such as "idempotency_key", not {field!r}.')
        if self.key and (header or field):
            raise TypeError("key= replaces every other place of a key. Remove header= and field=.")

    @cached_property
    def meta_names(self) -> set[str]:
        """The names in ``request.META`` of the headers that may have the key."""
        names = ("Idempotency-Key", self.header)
        return {HttpHeaders.to_wsgi_name(name) for name in names if name}

    def covers(self, action: str) -> bool:
        """Whether an unsafe action is protected. A method may also be named in capitals."""
        return self.actions is None or action in self.actions or action.upper() in self.actions


def _is_list_of_names(names: object) -> bool:
    if not isinstance(names, list | tuple | set | frozenset):
        return False
    return all(isinstance(name, str) for name in names)


def options_for(view: Any, method: str) -> Options | None:
    """Return the options if they apply to this method, which is in lower case."""
    if method not in UNSAFE_METHODS:
        return None
    options: Options | None = getattr(view, ATTRIBUTE, None)
    action = (getattr(view, "action_map", None) or {}).get(method, method)
    return options if options and hasattr(view, action) and options.covers(action) else None
