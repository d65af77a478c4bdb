"""``Prefer: wait=N`` (RFC 7240): hold the response back until the call has ended.

A waiting request occupies a thread, so only a few may wait in each process. Each polls its call's
row by primary key, outside any transaction. ``NOTIFY`` isn't used, because it would serialize the
workers' commits.
"""

import re
import threading
import time
from typing import Any

from django.db import connection
from rest_framework.request import Request

from operations.formats.choices import OPEN
from operations.http.clients import user_id_of
from operations.store.database import DatabaseUnavailable, persistently
from operations.store.ended import reading, replacements
from sekali.conf import conf

#: The bounds of the polling interval, in seconds. The interval grows with the time waited.
_SHORTEST_PAUSE, _LONGEST_PAUSE = 0.005, 0.2
#: How many requests may wait at once on a server that starts a thread for each request. There is a
#: limit because each holds a database connection.
_WITHOUT_THREAD_POOL = 16
_PREFERENCE = re.compile(r'(?:"(?:[^"\\]|\\.)*+"?|[^,"])+')
_SECONDS = re.compile(r'\s*("?)([0-9]{1,100})\1\s*')

#: A server sets this event when it shuts down, and all waiting requests then respond at once.
stopping = threading.Event()
_waiters: set[int] = set()
_lock = threading.Lock()


def preferred_wait(header: str) -> int:
    """Return the seconds of the first ``wait`` in a ``Prefer`` header, or 0."""
    for preference in _PREFERENCE.findall(header):
        name, _, value = preference.partition(";")[0].partition("=")
        if name.strip().lower() == "wait":
            return int(match[2]) if (match := _SECONDS.fullmatch(value)) else 0
    return 0


def wait_if_preferred(
    request: Request, row: dict[str, Any]
) -> tuple[dict[str, Any], dict[str, str]]:
    """Wait for the call to end if the client asks, and return its latest row and headers.

    The headers have ``Preference-Applied`` if the wait was granted. A task that has replaced itself
    has the state of its replacement.
    """
    row = replacements.followed(row)
    seconds = min(preferred_wait(request.META.get("HTTP_PREFER", "")), conf.SEKALI_MAX_WAIT)
    owner = user_id_of(request, request.user)
    # Don't wait inside the project's transaction, where no worker could see the new call.
    if not seconds or owner is None or connection.in_atomic_block:
        return row, {}
    with _lock:
        if row["state"] in OPEN and len(_waiters) >= _most_waiters(request):
            return row, {}
        _waiters.add(threading.get_ident())
    try:
        id, started = row["id"], time.monotonic()
        while row["state"] in OPEN and (waited := time.monotonic() - started) < seconds:
            if stopping.wait(min(max(waited / 5, _SHORTEST_PAUSE), _LONGEST_PAUSE)):
                return row, {}
            latest = persistently(lambda: reading.find(id, owner=owner))
            if latest is None:
                return row, {}
            row = replacements.followed(latest)
    except DatabaseUnavailable:  # the call is already stored, so return its last known state
        return row, {}
    finally:
        _waiters.discard(threading.get_ident())
    return row, {"Preference-Applied": f"wait={seconds}"}


def _most_waiters(request: Request) -> int:
    meta = request.META
    if not meta.get("wsgi.multithread"):
        return 0
    if conf.SEKALI_MAX_WAITERS is not None:
        return conf.SEKALI_MAX_WAITERS
    is_runserver = meta.get("SERVER_SOFTWARE", "").startswith("WSGIServer")
    # With a thread pool, let only one request wait. WSGI doesn't tell the size of the pool, only
    # that it has at least two threads.
    return _WITHOUT_THREAD_POOL if is_runserver or "wsgi.input" not in meta else 1
