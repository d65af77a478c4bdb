"""Recognizes a message whose arguments are nested too deeply; see ``formats.nesting``."""

from typing import Any

from kombu.utils.encoding import ensure_bytes

from operations.formats import nesting


def is_too_deep(message: Any) -> bool:
    if "json" in str(message.content_type):
        body = ensure_bytes(message.body)
        if body.count(b"[") + body.count(b"{") <= nesting.LIMIT:
            return False
    try:
        payload = message.payload  # kombu keeps this value for Celery
    except Exception as error:  # noqa: BLE001  (Celery gets the same error, and reports it)
        return any(isinstance(each, RecursionError) for each in error.args)
    match payload:
        case [args, kwargs, *canvas]:
            return nesting.is_call_too_deep(args, kwargs, canvas)
        case dict():  # protocol 1
            return nesting.is_call_too_deep(payload.get("args"), payload.get("kwargs"), [payload])
    return False
