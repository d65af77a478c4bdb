"""Decides whether a request is a duplicate of an earlier one with the same idempotency key.

A request's *fingerprint* is a hash of only what the client sent, so an exact duplicate matches
whatever has changed on the server. A request with another fingerprint may still mean the same, for
example if it spells out a default. Such a request is compared with the stored payload.
"""

import hashlib
import json
from contextlib import suppress
from datetime import UTC, date, datetime
from decimal import MAX_PREC, Context, Decimal
from itertools import combinations
from typing import Any
from uuid import UUID

from django.core import exceptions

from operations.kinds import drf
from operations.kinds.encoding import plain
from operations.kinds.kind import Kind, Payload
from operations.kinds.serializer_fields import MISMATCH, child_of, fields_of, fixed_default
from operations.kinds.task import Task
from sekali.stored_call import StoredCall

#: Fingerprints of version 1 hashed the validated values without defaults. The payloads of that time
#: held validated values too.
FINGERPRINT_VERSION = 2

_HALF = 32
#: A fingerprint also covers copies of the arguments that options such as ``resource`` name. To
#: match an erased call, sets of up to this many arguments are tried, since options rarely name
#: more.
_MOST_COPIES = 3
#: The types whose JSON form tells all their values apart. That of a secret is only a mask.
_SIMPLE = (str, int, float, Decimal, UUID, date)
_EXACT = Context(prec=MAX_PREC)

_sorted_json = json.JSONEncoder(sort_keys=True, separators=(",", ":")).encode


def digest(data: Any) -> str:
    """Return the SHA-256 of JSON data, ignoring the order of keys and treating 1.0 as 1."""
    return hashlib.sha256(_sorted_json(_whole_numbers(data)).encode()).hexdigest()


def _whole_numbers(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: _whole_numbers(item) for name, item in value.items()}
    if isinstance(value, list):
        return [_whole_numbers(item) for item in value]
    if isinstance(value, float) and value.is_integer():
        return int(Decimal(repr(value)))  # gives the same integer as PostgreSQL does for 1e300
    return value


def essential(kind: Kind, data: Payload) -> Payload:
    """Return the input without the fields in ``incidental=``, which duplicates may change."""
    return {name: value for name, value in data.items() if name not in kind.incidental}


def is_same_call(task: Task, sent: Payload, stored: Payload, fingerprint: str) -> bool:
    """Whether a Celery call has the same ``args`` and ``kwargs`` as a stored one.

    Of an erased call only the fingerprint is left. That also covers the copies of the arguments
    which the task's options named at the time, so each set of a few parameters is tried.
    """
    call = {name: sent.get(name) for name in ("args", "kwargs")}
    if not StoredCall(stored).is_erased:
        return digest(call) == digest({name: stored.get(name) for name in call})
    named, parameters = task.by_confirmed_name(sent) or {}, task.signature().parameters
    values = {name: named.get(name, each.default) for name, each in parameters.items()}
    for count in range(_MOST_COPIES + 1):
        for copies in combinations(values.items(), count):
            with suppress(TypeError):  # a default that is no JSON
                if digest(dict(copies) | call) == fingerprint:
                    return True
    return False


def without_payload(shape: Any, sent: Payload) -> str:
    """Return the fingerprint of a request whose input is not kept, as for a Celery task.

    Its first half covers what was sent. Its second half covers what that means to the serializer
    ``shape``, and stands in for the payload. Compare two of them with :func:`agree`.
    """
    return digest(sent)[:_HALF] + digest(_meaning(shape, sent))[:_HALF]


def halves(fingerprint: str) -> tuple[str, str]:
    return fingerprint[:_HALF], fingerprint[_HALF:]


def agree(one: str, other: str) -> bool:
    """Return whether two results of :func:`without_payload` belong to the same request."""
    return one[:_HALF] == other[:_HALF] or one[_HALF:] == other[_HALF:]


def _meaning(field: Any, sent: Any) -> Any:
    """Return JSON data with its fixed defaults, and with one spelling for each simple value."""
    if field is None or sent is None:
        return sent
    fields, child = fields_of(field), child_of(field)
    if isinstance(sent, list):
        return [_meaning(child, item) for item in sent]
    if isinstance(sent, dict):
        defaults = {name: fixed_default(inner) for name, inner in fields.items()}
        return {
            name: _meaning(fields.get(name, child), value)
            for name, value in (defaults | sent).items()
            if value is not drf.empty
        }
    if isinstance(field, drf.serializers.RelatedField):
        return str(sent)  # parsing it would need the row, which may be gone
    try:
        value = field.to_internal_value(sent)
        if isinstance(value, Decimal):
            value = value.normalize(_EXACT)
        elif isinstance(value, datetime) and value.tzinfo:
            value = value.astimezone(UTC)
        return plain(value) if isinstance(value, _SIMPLE) else sent
    except (*MISMATCH, drf.ValidationError, exceptions.ValidationError):
        return sent


def means_the_same(field: Any, sent: Any, stored: Any, *, represented: Any = None) -> bool:
    """Return whether a serializer field reads two JSON values alike.

    ``empty`` is a missing value.

    :param represented: given only for a fingerprint of version 1, whose stored payload has computed
        defaults and lacks some fields. It is the validated request's representation, or ``empty``
    """
    if represented is not None and field is not None:
        if (
            sent is drf.empty
            and field.default is not drf.empty
            and fixed_default(field) is drf.empty
        ):
            return True
        if stored is drf.empty and (field.write_only or len(field.source_attrs) != 1):
            return True
        if represented is not drf.empty and represented == stored:
            return True
    if field is not None:
        sent, stored = (fixed_default(field) if v is drf.empty else v for v in (sent, stored))
    if sent is drf.empty or stored is drf.empty:
        return sent is stored
    fields, child = fields_of(field), child_of(field)
    has_parts = child or isinstance(field, drf.serializers.Serializer)
    if has_parts and type(sent) is type(stored) and isinstance(sent, dict | list):
        sent, stored, shown = _items(sent), _items(stored), _items(represented)
        return all(
            means_the_same(
                fields.get(name, child),
                sent.get(name, drf.empty),
                stored.get(name, drf.empty),
                represented=None if represented is None else shown.get(name, drf.empty),
            )
            for name in sent.keys() | stored.keys()
        )
    return digest(sent) == digest(stored) or _parse_alike(field, sent, stored)


def _items(data: Any) -> dict[Any, Any]:
    if isinstance(data, list):
        return dict(enumerate(data))
    return data if isinstance(data, dict) else {}


def _parse_alike(field: Any, sent: Any, stored: Any) -> bool:
    try:
        one, other = field.to_internal_value(sent), field.to_internal_value(stored)
        if isinstance(one, dict | list):  # compare hashes, because True == 1 in Python
            return digest(plain(one)) == digest(plain(other))
    except (*MISMATCH, drf.ValidationError, exceptions.ValidationError):
        return False
    return type(one) is type(other) and bool(one == other)
