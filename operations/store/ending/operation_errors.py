"""Builds a call's ``error`` as its client sees it: a problem object (RFC 9457).

Programs compare ``type``, which is a stable name and not a URL. People read ``detail``.
"""

import json
from typing import Any

from operations.store.ending.ending_types import Failure

Problem = dict[str, Any]


def type_of(name: str) -> str:
    """Return the stable type of a problem, such as ``urn:sekali:problem:out_of_stock``."""
    return f"urn:sekali:problem:{name}"


def of_refusal(code: str, detail: str) -> Problem:
    """Return the ``error`` of a call that was refused, and so has the state ``failed``."""
    return {
        "type": type_of(code),
        "title": code.replace("_", " ").capitalize(),
        "detail": detail,
        "category": "refused",
        "code": code,
    }


def of_failure(failure: Failure) -> Problem:
    """Return the ``error`` of a dead call. The details are only in its dead letter."""
    return {
        "type": type_of("dead_letter"),
        "title": "Waits for review",
        "detail": "The operation could not be completed. An operator will look at it.",
        "category": str(failure.category.value),
    }


def after_discard(detail: str) -> str:
    """Return SQL for the ``error`` of a dead call ``o`` that is discarded. Its category stays."""
    problem = {"type": type_of("discarded"), "title": "Discarded", "detail": detail}
    return f"o.error || '{json.dumps(problem)}'::jsonb"


def of_expiry() -> Problem:
    """Return the ``error`` of a call that was cancelled because it did not start in time."""
    problem = of_refusal("expired", "The operation did not start before its deadline.")
    return problem | {"category": "expired"}


def of_revocation() -> Problem:
    """Return the ``error`` of a call that was revoked through Celery's remote control."""
    return {
        "type": type_of("revoked"),
        "title": "Revoked",
        "detail": "An operator revoked the operation before it began.",
        "category": "revoked",
    }
