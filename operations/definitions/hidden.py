"""Removes secret and personal values from everything that is shown or logged about a call.

:class:`Filter` finds the hidden values in the stored arguments, and removes them from the arguments
and from any other text. A value is hidden if it is named like a secret, has a secret type such as
``SecretStr``, is declared ``personal``, or is hidden by :attr:`Kind.shown`.

For staff without ``view_sensitive``, ``SEKALI_HIDE_TEXT`` can also hide all of users' text. The
filter applies that through ``sekali.hidden_text``.
"""

import json
from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, suppress
from decimal import Decimal
from typing import Any, get_args

from django.utils.functional import cached_property

from operations.definitions import drf, encoding, records, registry
from operations.definitions.kind import Kind
from operations.definitions.serializer_fields import shape_of, value_of
from operations.definitions.shortening import SHOWN_LENGTH, shortened
from operations.formats import celery_kinds
from operations.formats.stored_call import REQUEST, StoredCall
from operations.observability import redaction
from operations.observability.hidden_values import texts_of
from operations.observability.redaction import HIDDEN
from sekali import hidden_text

#: Data nested deeper than this is hidden, since searching it for secrets would exhaust the stack.
DEEPEST = 64
#: With ``SEKALI_HIDE_TEXT``, text arguments are also removed from names and keys that quote them.
#: An argument of this many characters or more is skipped: no name or key is that long, and
#: searching for the argument would slow down the admin.
_QUOTED = 1_000
#: What a list shows instead of a call's large arguments, and of a message that may quote them.
TOO_LARGE = "(not listed, since the arguments are large)"


class Filter:
    """Removes the hidden values of one payload from whatever is shown.

    :param kind: None if this version does not know it. All its fields then count as personal
    :param validated: the column of that name, which holds the secrets that the payload masks
    """

    def __init__(self, kind: Kind | None, payload: Any, validated: str | None = None) -> None:
        self._kind, self._payload, self._validated = kind, payload, validated

    @classmethod
    def of(cls, row: Any, payload: Any = None) -> Filter:
        """Return the filter for a call's row or a stored schedule.

        If ``row`` is None, the filter knows only the general patterns of secrets.

        :param payload: an earlier or an edited payload, instead of the row's own
        """
        if row is None:
            return cls(None, payload or {})
        if payload is None and getattr(row, "is_abridged", False):
            return _OfAbridged(row)
        payload = row.payload if payload is None else payload
        kept: Filter | None = getattr(row, "kept_filter", None)
        if kept and payload is row.payload:
            return kept
        return cls(registry.find(row.kind), payload, row.validated)

    @classmethod
    def keep_for(cls, row: Any) -> None:
        """Let :meth:`of` return one filter for this row from now on. The row must not change.

        A page asks for the filter in many places, and each new one would read the whole payload.
        """
        if row is not None:
            row.kept_filter = cls.of(row)

    @cached_property
    def values(self) -> list[Any]:
        """The hidden values, as they were sent and as validation has left them."""
        return [*self._hidden_in(self._for_viewers), *self._secrets, *self._validated_personal()]

    def payload(
        self,
        *,
        personal: bool = False,
        limit: int | None = None,
        only: Collection[str] = (),
        brief: bool = False,
        compared: bool = False,
    ) -> Any:
        """Return the payload without its hidden values, even where another argument repeats one.

        :param personal: show the personal values. Nobody needs to see the secrets
        :param limit: read only about so many characters of each text
        :param brief: for a page, cut each long argument, whether it is a text, a list or an object
        :param only: the arguments of interest. Others may be hidden, which saves reading them
        :param compared: the result is only compared with a filter, and never shown. An argument
            then keeps its value even if a personal one repeats it
        """
        shown = self._for_operators if personal else self._for_viewers
        if personal or compared:
            values = [*self._hidden_in(self._for_operators), *self._secrets]
        else:
            values = self.values
        task = self._kind.task if self._kind else None
        named = (task.by_name(shown) if task else shown) if only else None
        others = named.items() if isinstance(named, dict) else ()
        shown = _pruned(shown, {id(v) for name, v in others if name not in only and _is_large(v)})
        if brief:
            shown, limit = shortened(shown, SHOWN_LENGTH), SHOWN_LENGTH
        with redaction.hiding(values):
            shown = redaction.redact_value(shown, limit)
        return shown if personal else self._without_text(shown)

    def text(self, text: str) -> str:
        """Filter a stored message again, since the release that stored it may have hidden less."""
        return hidden_text.message(text) if hidden_text.is_on() else self.without_values(text)

    def traceback(self, text: str) -> str:
        with redaction.hiding(self.values):
            return hidden_text.traceback(redaction.redact(text))

    def without_values(self, text: str) -> str:
        """Remove the hidden values from a text, but never hide the text as a whole.

        This suits a log, for example, which is protected by its own permission.
        """
        with self.applied():
            return redaction.redact(text)

    def name(self, text: str) -> str:
        """Remove text arguments from a step's or signal's name, if ``SEKALI_HIDE_TEXT`` applies."""
        if not hidden_text.is_on():
            return text
        with self.applied():
            return hidden_text.name(redaction.redact_key(text), self._words)

    def resource(self, resource: str) -> str:
        """Remove text arguments from a resource's name, if ``SEKALI_HIDE_TEXT`` applies."""
        template = self._kind.resource if self._kind else ""
        return self.key(resource, template) if resource and hidden_text.is_on() else resource

    def error(self, problem: Any) -> Any:
        """Return a call's ``error`` without the hidden values.

        ``SEKALI_HIDE_TEXT`` spares a code such as ``out_of_stock``, but not a message used as a
        code.
        """
        with hidden_text.hiding(False):
            shown = self.data(problem)
        if not isinstance(shown, dict):
            return hidden_text.data(shown)
        kept = shown.keys() & {"type", "title", "category", "code"}
        if not hidden_text.is_code(code := problem.get("code", "")):
            # The code is free text, so don't spare it, or the type and title made from it.
            kept &= {"category"}
            # If the code contained a hidden value, hide the title, which respells that value.
            if shown.get("code") != code:
                shown["title"] = HIDDEN
        return hidden_text.data(shown) | {name: shown[name] for name in kept}

    def data(self, value: Any) -> Any:
        """Filter JSON data, such as a result."""
        with self.applied():
            if isinstance(self._payload, dict) and (places := StoredCall(self._payload).quoted):
                redaction.hide_too(redaction.texts_at(value, places))
            return hidden_text.data(_without_hidden_names(redaction.redact_value(_pruned(value))))

    def key(self, key: str, template: str = "") -> str:
        """Filter a key that a template such as ``rate_key`` has made from the arguments."""
        with self.applied():
            return hidden_text.key(redaction.redact(redaction.redact_key(key)), template)

    def applied(self) -> AbstractContextManager[object]:
        """Return a context manager in which ``redaction`` and all logs use this filter."""
        texts = self._texts if hidden_text.is_on() else []
        return redaction.hiding([*self.values, *(text for text in texts if len(text) < _QUOTED)])

    @cached_property
    def _texts(self) -> list[str]:
        """The strings among the arguments that only ``SEKALI_HIDE_TEXT`` hides."""
        shown = _pruned(self._for_viewers)
        return list(set(_strings_in(shown)) - set(_strings_in(self._without_text(shown))))

    def _without_text(self, shown: Any) -> Any:
        if not (hidden_text.is_on() and isinstance(shown, dict) and self._kind):
            return hidden_text.arguments(shown)
        if self._kind.shown:
            # Keep the fields that hold no user's text. Only ids and times are left in Celery's
            # request, and a call of Django's Tasks API names its task and queue.
            own = {REQUEST} if self._kind.task else {"task", "queue_name"}
            kept = {name: shown[name] for name in shown.keys() & own}
            if "kwargs" in shown:
                kept["kwargs"] = _keywords_without_text(shown["kwargs"])
        else:
            decimals = (name for name in shown if _is_decimal(self._kind, name))
            kept = {n: hidden_text.printed(shown[n]) for n in decimals if isinstance(shown[n], str)}
        return hidden_text.arguments(shown) | kept

    @cached_property
    def _words(self) -> set[str] | None:
        """The words in the hidden argument values, or None if the arguments can't be read."""
        if not (self._kind and self._payload and isinstance(self._payload, dict)):
            return None
        call = StoredCall(self._payload)
        if self._kind.task and (call.is_erased or call.is_opaque):
            return None
        return hidden_text.words(texts_of([*self.values, *self._texts]))

    @cached_property
    def _for_viewers(self) -> Any:
        return self._masked(personal=False)

    @cached_property
    def _for_operators(self) -> Any:
        return self._masked(personal=True)

    def _masked(self, *, personal: bool) -> Any:
        kind, payload = self._kind, self._payload
        if not isinstance(payload, dict):
            return payload
        if kind and kind.shown:
            return kind.shown(payload, with_personal=personal)
        # Hide the whole payload of a Celery task that this process doesn't know, since any of its
        # arguments may be a secret.
        if kind is None and StoredCall(payload).has_request:
            return dict.fromkeys(payload, HIDDEN)
        names = () if personal else kind.personal_in(payload) if kind else payload.keys()
        return {name: HIDDEN if name in names else value for name, value in payload.items()}

    def _hidden_in(self, shown: Any) -> list[Any]:
        if self._kind is None and isinstance(shown, dict):  # a task's name and id are no secrets
            shown = {name: value for name, value in shown.items() if name != REQUEST}
        stored = self._payload
        if self._kind and self._kind.task and isinstance(stored, dict):
            stored = StoredCall(stored).readable().payload
        found = redaction.hidden_in(stored, shown)
        return [value for value in found if value != encoding.MASK]

    @cached_property
    def _secrets(self) -> list[Any]:
        """The arguments of a secret type. Nothing else is decoded, since that could run queries."""
        found = []

        def collect(data: dict[str, Any]) -> dict[str, Any]:
            match data:
                case {"$object": [str() as path, _]}:
                    with suppress(Exception):  # a broken class is reported when the call is loaded
                        if encoding.is_secret(records.class_at(path, object, None)):
                            found.append(encoding.decode(data))
            return data

        if self._validated and '"$object"' in self._validated:
            json.loads(self._validated, object_hook=collect)
        return found

    def _validated_personal(self) -> list[Any]:
        kind = self._kind
        if not (kind and kind.personal and self._validated) or kind.signature:
            return []
        data, fields = json.loads(self._validated).get("data"), shape_of(kind.serializer).fields
        values = (value_of(fields[name], data) for name in kind.personal if name in fields)
        return [value for value in values if value is not drf.empty]


class _OfAbridged(Filter):
    """The filter of a listed call whose arguments were not loaded, so that any value may be hidden.

    It leaves messages out. For anything else it reads the arguments, which the row does not keep.
    """

    def __init__(self, row: Any) -> None:
        self._kind, self._row = registry.find(row.kind), row

    def text(self, text: str) -> str:
        return super().text(text) if hidden_text.is_on() else text and TOO_LARGE

    @cached_property
    def _stored(self) -> tuple[Any, str | None]:
        rows = type(self._row).objects.filter(pk=self._row.pk)
        return rows.values_list("payload", "validated").first() or ({}, None)

    @property
    def _payload(self) -> Any:
        return self._stored[0]

    @property
    def _validated(self) -> str | None:  # type: ignore[override]
        return self._stored[1]


def _keywords_without_text(kwargs: Any) -> Any:
    """Hide the text in ``kwargs``, except the name of the task that a ``map()`` or chunk runs."""
    shown = hidden_text.arguments(kwargs)
    match kwargs:
        case {"task": {"task": str() as name}} if registry.find(celery_kinds.of_task(name)):
            shown["task"]["task"] = name
    return shown


def _is_decimal(kind: Kind, name: str) -> bool:
    """Return whether an operation's argument is a decimal, which its payload holds as a string."""
    if kind.signature:
        hint = getattr(kind.signature.annotations.get(name), "hint", None)
        return Decimal in (hint, *get_args(hint))
    return isinstance(shape_of(kind.serializer).fields.get(name), drf.serializers.DecimalField)


def _strings_in(data: Any) -> Iterator[str]:
    """Yield the strings of JSON data, with the keys of its objects."""
    if isinstance(data, str):
        yield data
    elif isinstance(data, dict | list):
        for item in (*data, *data.values()) if isinstance(data, dict) else data:
            yield from _strings_in(item)


def _is_large(value: Any) -> bool:
    return isinstance(value, dict | list) or (isinstance(value, str) and len(value) > 200)


def _pruned(data: Any, unread: Collection[int] = (), depth: int = 0) -> Any:
    """Copy JSON data, hiding parts that are nested too deeply or whose id is in ``unread``."""
    if depth > DEEPEST or id(data) in unread:
        return HIDDEN
    if isinstance(data, dict):
        return {name: _pruned(item, unread, depth + 1) for name, item in data.items()}
    return [_pruned(item, unread, depth + 1) for item in data] if isinstance(data, list) else data


def _without_hidden_names(data: Any) -> Any:
    """Filter the keys of dicts too, since a key may be a secret, as in ``{api_key: "valid"}``."""
    if isinstance(data, dict):
        return {
            redaction.redact(str(name)): _without_hidden_names(item) for name, item in data.items()
        }
    return [*map(_without_hidden_names, data)] if isinstance(data, list) else data


def restored(typed: Any, shown: Any, old: Any) -> Any:
    """Return an edited payload, with the real values in place of untouched ``HIDDEN`` marks.

    :param typed: what the operator has submitted
    :param shown: what the form showed, with secrets hidden
    :param old: the stored payload
    :raises TypeError: a ``HIDDEN`` mark has moved, or is part of a changed text
    """
    if repr(typed) == repr(shown):
        return old
    match typed, shown:
        case dict(), dict() if HIDDEN not in repr(list(typed)):
            return {
                name: restored(item, shown[name], old[name]) if name in shown else _whole(item)
                for name, item in typed.items()
            }
        case list(), list() if len(typed) == len(shown):
            return list(map(restored, typed, shown, old, strict=False))
    return _whole(typed)


def _whole(typed: Any) -> Any:
    if HIDDEN in repr(typed):
        raise TypeError(f"what surrounds {HIDDEN} has changed, so type the value itself there.")
    return typed
