"""Accepts operations that only the newer version knows."""

import uuid
from datetime import timedelta

from uuid_utils.compat import uuid7

from operations.store.accepting import acceptance
from tests.lab.accepting import owner

#: Known only where ``tests.lab.newer_version`` is installed; it has no queue of its own.
SHARED = "newer.shared"
NEWER = {"EXTRA_APPS": "tests.lab.scripted,tests.lab.newer_version"}


def accept_newer() -> uuid.UUID:
    """Accept an operation as an API of the newer version does, without publishing it."""
    id = uuid7()
    acceptance.accept(
        id=id,
        owner=owner(),
        kind=SHARED,
        key=str(id),
        fingerprint="",
        fingerprint_version=1,
        payload={"script": ["ok"], "label": ""},
        payload_revision=1,
        resource="",
        precondition=None,
        retention=timedelta(hours=1),
        send=False,
    )
    return id
