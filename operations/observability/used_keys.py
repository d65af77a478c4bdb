"""Warns when code sends an idempotency key whose call has ended without success."""

from collections.abc import Mapping
from typing import Any

from operations.observability import logs
from sekali import celery_kinds

log = logs.get_logger(__name__)

_ENDINGS = {"cancelled": "was cancelled", "failed": "was refused", "dead": "is dead"}


def warn_if_unsuccessful(call: Mapping[str, Any]) -> None:
    """Log ``key_already_used`` if the call that a key has led to will not run any more.

    A REST client sees that state in its response, but code rarely looks at the call it gets back.
    """
    if ending := _ENDINGS.get(call["state"]):
        fields = {
            "task": celery_kinds.task_name(call["kind"]),
            "state": call["state"],
            "call": str(call["id"]),
            "reason": f"Nothing runs, because the call with this idempotency key {ending}. "
            "Use a new key for a new call.",
        }
        log.warning("key_already_used", extra=fields)
