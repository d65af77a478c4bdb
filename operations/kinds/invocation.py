"""What an attempt does with a kind: load the payload, call the handler, encode the result."""

import asyncio
import inspect
import json
import threading
from collections.abc import Awaitable
from contextlib import suppress
from typing import Any

from asgiref.sync import async_to_sync
from django.db.models import Model
from rest_framework.fields import empty

from operations.errors import BadPayload, BadResult, NotReady
from operations.kinds import encoding
from operations.kinds.kind import Kind
from operations.kinds.payload import load
from operations.kinds.serializer_fields import shape_of, value_of
from sekali.conf import conf

__all__ = ["call", "encode_result", "invalidated_keys", "load", "personal_values"]


def call(kind: Kind, claim: Any) -> Any:
    """Call the handler with ``claim.payload``, and return its result."""
    signature = kind.signature
    if signature is None:
        result = kind.handler(claim, claim.payload)
    else:
        if unknown := claim.payload.keys() - signature.annotations.keys():
            # A deploy may be under way. After the defer limit it becomes a dead letter.
            why = f"This worker's handler has no parameter {min(unknown)!r}."
            raise NotReady(conf.SEKALI_PARK_DELAY, why)
        if missing := signature.required - claim.payload.keys():
            raise BadPayload(f"The stored arguments lack {min(missing)!r}. Give it a default.")
        result = kind.handler(*([claim] if signature.takes_claim else []), **claim.payload)
    return run_coroutine(result) if inspect.isawaitable(result) else result


def run_coroutine(coroutine: Awaitable[Any]) -> Any:
    """Run it to its end. Its ORM calls run on this thread, inside the attempt's transaction."""
    tasks: list[Any] = []
    ended = threading.Event()

    async def run() -> Any:
        tasks.append(asyncio.current_task())
        try:
            return await coroutine
        finally:
            ended.set()

    try:
        return async_to_sync(run)()
    finally:
        # A time limit interrupts this thread only, and the event loop runs on another one.
        if tasks and not ended.is_set():
            with suppress(RuntimeError):  # the loop has just closed
                tasks[0].get_loop().call_soon_threadsafe(tasks[0].cancel)
            ended.wait()


def encode_result(value: Any) -> Any:
    """Return a handler's result as JSON data.

    :raises BadResult: it has no JSON form, or is too large
    """
    if value is None:
        return None
    try:
        result = encoding.plain(value)
        size = len(json.dumps(result, ensure_ascii=False).encode())
    except (TypeError, ValueError, RecursionError) as error:
        raise BadResult(f"The result cannot be stored: {error}") from error
    if size > conf.SEKALI_RESULT_LIMIT:
        raise BadResult(
            f"The result has {size} bytes; SEKALI_RESULT_LIMIT is {conf.SEKALI_RESULT_LIMIT}. "
            "Store large data elsewhere and return its id."
        )
    return result


def personal_values(kind: Kind, row: Any) -> list[Any]:
    """Return the values to hide in logs, as they were sent and as validation has left them."""
    values = [row.payload.get(name) for name in kind.personal]
    if kind.personal and row.validated and kind.signature is None:
        data, fields = json.loads(row.validated).get("data"), shape_of(kind.serializer).fields
        values += [value_of(fields[name], data) for name in kind.personal]
    return [value for value in values if value is not empty]


def invalidated_keys(kind: Kind, claim: Any) -> list[str]:
    """Return the cache keys that ``invalidates=`` declares for this operation."""
    if not kind.invalidates:
        return []
    values = {}
    for name in {name for target in kind.invalidates for name in target.fields}:
        if field := shape_of(kind.serializer).fields.get(name):
            value = value_of(field, claim.payload)
            value = claim.row.payload.get(name, field.default) if value is empty else value
            values[name] = value.pk if isinstance(value, Model) else value
    values = kind.with_own_fields(values, claim.id, claim.owner_id)
    # An optional field that was left out names no entry.
    given = {name for name, value in values.items() if value is not empty}
    return [target.key(values) for target in kind.invalidates if target.fields <= given]
