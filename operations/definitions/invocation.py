"""The steps of an attempt that load the payload, check it and encode the result."""

import json
from contextlib import suppress
from typing import Any

from django.db import Error

from operations.definitions import encoding, payload, registry, step_secrets
from operations.definitions.hidden import Filter
from operations.definitions.kind import Kind
from operations.definitions.records import UnknownField
from operations.definitions.signature import result_hint
from operations.errors import BadPayload, BadResult, NotReady
from operations.formats.stored_call import unpacked
from operations.observability import logs
from sekali.conf import conf

__all__ = ["encode_result", "invalidated_keys", "load", "personal_values"]

log = logs.get_logger(__name__)

#: The column ``returned`` of a task that has returned a value which JSON can't hold.
NOT_STORED = '{"$not_stored":true}'


def load(kind: Kind, row: Any) -> Any:
    """Return the handler's input, from a call's row.

    :raises NotReady: the input has a field that only a newer worker knows
    :raises BadPayload: the input cannot be loaded
    """
    try:
        return payload.load(kind, row)
    except UnknownField as error:
        raise _left_to_a_newer_worker(str(error)) from error


def added_resource(kind: Kind, row: Any) -> str:
    """Return the resource of a call that was stored before a deploy added ``resource``.

    The name is empty if the arguments don't fit, which the attempt reports when it loads them.
    """
    try:
        input = payload.Input(row.payload, "", "", kind.stored_input(row))
        values = payload.template_values(kind, input)
        return kind.resource_of(id=row.id, owner=row.owner_id, payload=values)
    except Error, NotReady:
        raise
    except Exception:  # noqa: BLE001  (a serializer may raise anything)
        return ""


def load_step(data: Any, function: Any = None) -> Any:
    """Decode a step's stored result or a signal's value. Raises the errors of :func:`load`."""
    try:
        return encoding.decode(step_secrets.decrypted(data), lambda: result_hint(function))
    except UnknownField as error:
        raise _left_to_a_newer_worker(str(error)) from error


def _left_to_a_newer_worker(why: str) -> NotReady:
    """Return the error that defers a call, since a deploy may soon bring a worker that can run it.

    A call that is deferred for too long becomes a dead letter.
    """
    return NotReady(conf.SEKALI_PARK_DELAY, why)


def check_arguments(kind: Kind, arguments: dict[str, Any]) -> None:
    """Check that a call's stored arguments fit the handler's parameters.

    :raises NotReady: an argument is unknown, so the call must wait for a worker with newer code
    :raises BadPayload: a required argument is missing
    """
    assert kind.signature is not None
    if unknown := arguments.keys() - kind.signature.annotations.keys():
        raise _left_to_a_newer_worker(f"This worker's handler has no parameter {min(unknown)!r}.")
    if missing := kind.signature.required - arguments.keys():
        raise BadPayload(f"The stored arguments lack {min(missing)!r}. Give it a default.")


def encode_result(value: Any) -> Any:
    """Return a handler's result as JSON data.

    :raises BadResult: it has no JSON form, or is too large
    """
    return store_result(value)[0]


def store_result(value: Any) -> tuple[Any, str | None]:
    """Return a handler's result as plain JSON data, and as JSON text that keeps its types.

    These go into the columns ``result`` and ``returned``.

    :raises BadResult: the result has no JSON form, or is too large
    """
    if value is None:
        return None, None
    limit = conf.SEKALI_RESULT_LIMIT
    writer, returned = encoding.Writer(limit, drain=True), None
    try:
        try:
            typed = (
                None
                if type(value) in encoding.SCALARS
                else writer.encode(value, room=encoding.ROOM)
            )
            returned = "" if typed is None else json.dumps(typed, separators=(",", ":"))
        except (TypeError, RecursionError) as error:
            # Store only the plain JSON, which is still useful. The result can't be restored with
            # its types, for example because a private attribute holds a connection.
            log.warning("result_stored_without_types", extra={"reason": str(error)})
        result = writer.plain(value)
        if len(json.dumps(result, ensure_ascii=False).encode()) > limit:
            raise encoding.TooLarge
    except encoding.TooLarge:
        raise BadResult(
            f"The result exceeds SEKALI_RESULT_LIMIT, which is {limit} bytes. "
            "Store large data elsewhere and return its id."
        ) from None
    except RecursionError:
        raise BadResult(f"The result cannot be stored: {encoding.TOO_DEEP}") from None
    except (TypeError, ValueError) as error:
        raise BadResult(f"The result cannot be stored: {error}") from error
    return result, returned


def load_result(kind: Kind | None, result: Any, returned: str | None) -> Any:
    """Return what the handler returned, from the columns of :func:`store_result`.

    If ``returned`` can't be restored or doesn't fit the return annotation, parse the plain JSON in
    ``result`` by that annotation. The same applies if ``returned`` is NULL.
    """
    annotation = kind.signature.result if kind and kind.signature else None
    value = result
    with suppress(BadPayload, ValueError):
        if returned:
            decode = annotation.decode if annotation else encoding.decode
            value = decode(json.loads(returned), whole=False)
        if returned is not None:
            return annotation.fit(value) if annotation else value
    with suppress(ValueError):
        if annotation and result is not None:
            return annotation.parse(result, strict=False)
    return value


def load_task_data(result: Any, returned: str | None) -> Any:
    """Return what a Celery task has returned, as the JSON data that its serializer wrote.

    Data that is too large for ``result``, or that PostgreSQL would refuse, is stored as a text.

    :raises BadResult: the task's value could not be stored
    """
    if returned == NOT_STORED:
        raise BadResult("The task has succeeded, but has returned a value that JSON cannot hold.")
    data = load_result(None, result, returned)
    return unpacked(data) if result is None else data


def personal_values(kind: Kind, row: Any) -> list[Any]:
    """Return the values to hide in the logs and errors of an attempt."""
    return Filter(kind, row.payload, row.validated).values


def for_viewers(kind_name: str, stored: dict[str, Any]) -> Any:
    """Return a payload without its hidden values, where the rest of its row is not at hand."""
    return Filter(registry.find(kind_name), stored).payload()


def invalidated_keys(kind: Kind, claim: Any) -> list[str]:
    """Return the cache keys that ``invalidates=`` declares for this call or batch.

    If the arguments give no valid key, log a warning once per attempt and skip that cache entry,
    because finished work must not fail for this.
    """
    if not kind.invalidates:
        return []
    keys = []
    names = kind.field_names & {name for target in kind.invalidates for name in target.fields}
    for item in claim.items if kind.batch else [claim]:
        values = kind.with_own_fields(kind.arguments_named(names, item), item.id, item.owner_id)
        for target in kind.invalidates:
            try:
                keys += kind.invalidated_by(target, values)
            except ValueError as error:
                if (skipped := (target.entry, str(error))) not in claim.skipped_entries:
                    claim.skipped_entries.add(skipped)
                    fields = {"task": kind.name, "entry": target.entry, "reason": str(error)}
                    log.warning("invalidation_skipped", extra=fields)
    return keys
