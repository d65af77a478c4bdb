"""Wraps Django's ``get_new_connection()`` in three layers, listed from the outside in.

1. :class:`BackgroundConnector` opens, in a thread, the connections on which a worker claims calls.
2. The function given to :func:`intercept` may supply a connection that was kept from the last task.
3. The current ``deadline`` limits the time to connect.

Django has no hook for the last two, so importing this module patches its PostgreSQL backend.
"""

import math
from collections.abc import Callable
from concurrent.futures import Future, wait
from functools import wraps
from typing import Any

from django.db.backends.postgresql.base import DatabaseWrapper

from operations.store.database import deadline
from sekali import fork_gate

#: Takes Django's connection object and psycopg's parameters, and returns psycopg's connection.
Connect = Callable[[Any, dict[str, Any]], Any]
#: Like ``Connect``, with an extra first argument: the function that really connects.
Interceptor = Callable[[Connect, Any, dict[str, Any]], Any]

_interceptor: Interceptor | None = None
_connect_as_django: Connect = DatabaseWrapper.get_new_connection


class BackgroundConnector:
    """Opens a connection in a thread, which keeps trying after the caller's deadline.

    The next caller gets that connection. Otherwise a database that is slow to connect to would
    never be reached. An instance replaces ``get_new_connection()`` on one connection object, so
    that the thread also runs what a project's backend adds, such as fetching a password.
    """

    def __init__(self, connect: Callable[[Any], Any]) -> None:
        self._connect = connect
        self._opening: Future[Any] | None = None

    def __call__(self, parameters: Any) -> Any:
        opening = self._opening
        if opening is None or (opening.done() and opening.exception()):
            opening = self._opening = Future()
            fork_gate.Thread(
                target=self._open, args=[opening, parameters], name="sekali-connector", daemon=True
            ).start()
        seconds = deadline.time_to_connect()
        with fork_gate.resting():
            wait([opening], None if seconds == math.inf else seconds)
        if not opening.done():
            raise deadline.NoResponse(f"No connection to the database after {seconds:.0f} s.")
        self._opening = None
        return opening.result()

    def _open(self, opening: Future[Any], parameters: Any) -> None:
        try:
            opening.set_result(self._connect(parameters))
        except Exception as error:  # noqa: BLE001  (whoever waits for it gets it)
            opening.set_exception(error)

    def close(self) -> None:
        opening, self._opening = self._opening, None
        if opening:
            opening.add_done_callback(lambda done: done.exception() or done.result().close())


def open_in_background(db: Any) -> None:
    """Give ``db`` a :class:`BackgroundConnector`."""
    db.get_new_connection = BackgroundConnector(db.get_new_connection)


def stop_opening(db: Any) -> None:
    """Close the connection that the :class:`BackgroundConnector` of ``db`` may still be opening."""
    db.get_new_connection.close()


def intercept(interceptor: Interceptor) -> None:
    """Pass each new connection of this process through ``interceptor``."""
    global _interceptor  # noqa: PLW0603
    _interceptor = interceptor


def _connect_in_time(db: Any, parameters: dict[str, Any]) -> Any:
    deadline.limit_pool(db)
    with fork_gate.resting(after=deadline.HANDSHAKE):
        raw = _connect_as_django(db, deadline.with_connect_timeout(parameters))
    if hasattr(db, "is_sekalis"):
        raw.is_sekalis = True
    return raw


@wraps(_connect_as_django)
def _get_new_connection(db: Any, conn_params: dict[str, Any]) -> Any:
    if _interceptor:
        return _interceptor(_connect_in_time, db, conn_params)
    return _connect_in_time(db, conn_params)


DatabaseWrapper.get_new_connection = _get_new_connection  # type: ignore[method-assign,assignment]
