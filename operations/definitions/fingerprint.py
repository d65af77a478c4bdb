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

from operations.definitions import drf
from operations.definitions.encoding import plain
from operations.definitions.kind import Kind, Payload, TaskKind
from operations.definitions.serializer_fields import MISMATCH, child_of, fields_of, fixed_default
from operations.formats.stored_call import StoredCall

#: A fingerprint of version 1 is a hash of the validated values without defaults. Its call's payload
#: holds validated values too.
FINGERPRINT_VERSION = 2

_HALF = 32
#: The most arguments that :func:`is_same_call` combines when it tries to reproduce a fingerprint. A
#: fingerprint includes a copy of each argument that an option such as ``resource`` names, and
#: options rarely name more than this many.
_MOST_COPIES = 3
#: The types whose parsed values can be compared by their JSON form. That wouldn't work for a type
#: such as ``SecretStr``, whose JSON is always the same mask.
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


def is_same_call(task: TaskKind, sent: Payload, stored: Payload, fingerprint: str) -> bool:
    """Whether a Celery call has the same ``args`` and ``kwargs`` as a stored one.

    If the stored arguments were erased, compare with their hash, ``fingerprint``. That hash
    includes copies of the arguments that options such as ``resource`` named at the time. Which
    those were is unknown, so try each combination of up to ``_MOST_COPIES`` arguments.
    """
    call = {name: sent.get(name) for name in ("args", "kwargs")}
    if not StoredCall(stored).is_erased:
        return digest(call) == digest({name: stored.get(name) for name in call})
    named, parameters = task.by_confirmed_name(sent) or {}, task.get_signature().parameters
    values = {name: named.get(name, each.default) for name, each in parameters.items()}
    for count in range(_MOST_COPIES + 1):
        for copies in combinations(values.items(), count):
            with suppress(TypeError):  # skip a default that JSON can't represent
                if digest(dict(copies) | call) == fingerprint:
                    return True
    return False


def without_payload(shape: Any, sent: Payload) -> str:
    """Return the fingerprint of a request whose input is not kept, as for a Celery task.

    The first half is a hash of the input as it was sent. The second half is a hash of the input as
    the serializer ``shape`` reads it, with defaults filled in. Compare two such fingerprints with
    :func:`agree`.
    """
    return digest(sent)[:_HALF] + digest(_meaning(shape, sent))[:_HALF]


def halves(fingerprint: str) -> tuple[str, str]:
    return fingerprint[:_HALF], fingerprint[_HALF:]


def agree(one: str, other: str) -> bool:
    """Return whether two results of :func:`without_payload` belong to the same request."""
    return one[:_HALF] == other[:_HALF] or one[_HALF:] == other[_HALF:]


def _meaning(field: Any, sent: Any) -> Any:
    """Normalize a request's JSON, so that requests which mean the same get the same hash.

    Constant defaults are filled in, and simple values are parsed: "2" becomes 2 for an integer.
    """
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
        # Don't look up the related object, which may have been deleted since the first request.
        return str(sent)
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
    """Return whether a serializer field reads the JSON values ``sent`` and ``stored`` alike.

    Pass DRF's ``empty`` for a value that is missing.

    :param represented: the validated request's representation, or ``empty``. Pass it only for a
        fingerprint of version 1, whose stored payload has computed defaults and lacks some fields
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
