"""Reads the collections in which Celery keeps a worker's requests, from any thread."""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from operations.celery.calls.publishing import Ticket


def tickets_of(*collections: Iterable[Any]) -> set[Ticket]:
    """Return the ticket, the header that names a call's row, of each request that has one."""
    requests = (request for each in collections for request in snapshot(each))
    return {ticket for request in requests if (ticket := getattr(request, "ticket", None))}


def snapshot(items: Iterable[Any]) -> list[Any]:
    """Copy a collection that the worker's main thread changes without a lock."""
    while True:
        with suppress(RuntimeError):
            return list(items)
