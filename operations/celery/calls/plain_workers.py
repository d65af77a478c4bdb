"""Keeps a worker without ``make_durable()`` from running a stored call during a rolling deploy.

Such a worker would run the call without claiming it, so a durable worker would run it again. The
message therefore has a later ``eta``, which only a durable worker removes. A plain worker holds the
message until it stops, or else runs the call late, so going back to plain Celery strands no call.
"""

from collections.abc import Mapping
from datetime import datetime, timedelta
from typing import Any

from operations.celery.calls.message import OWN

HOLD = timedelta(minutes=10)


def hold(
    headers: dict[str, Any], now: datetime, expires: datetime | None, transport: Mapping[str, Any]
) -> None:
    """Give the message a later ``eta``, unless a plain worker would then drop or multiply the call.

    :param transport: the broker's transport options
    """
    if not (expires and expires <= now + HOLD) and not _may_be_redelivered(transport):
        headers[OWN]["eta"], headers["eta"] = headers.get("eta"), (now + HOLD).isoformat()


def release(headers: dict[str, Any]) -> None:
    """Restore the call's own ``eta`` in a message that has a ticket."""
    if "eta" in headers[OWN]:
        headers["eta"] = headers[OWN].pop("eta")


def _may_be_redelivered(transport: Mapping[str, Any]) -> bool:
    """Return whether the broker may deliver a held message again. A plain worker runs each copy.

    A predefined queue of SQS has its own visibility timeout, of 30 seconds by default.
    """
    timeout = transport.get("visibility_timeout")
    is_short = timeout is not None and float(timeout) <= HOLD.total_seconds()
    return is_short or bool(transport.get("predefined_queues"))
