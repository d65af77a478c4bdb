"""Replaces the connection that Django calls ``default``, for the calling thread only.

The ORM, ``atomic()`` and Sekali's statements all use that alias, so they all follow the change.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections


def make_default(db: Any) -> None:
    """Use ``db`` as the thread's default connection from now on."""
    connections[DEFAULT_DB_ALIAS] = db


@contextmanager
def as_default(db: Any) -> Iterator[None]:
    """Use ``db`` as the thread's default connection inside the block. This closes nothing."""
    previous = connections[DEFAULT_DB_ALIAS]
    make_default(db)
    try:
        yield
    finally:
        make_default(previous)
