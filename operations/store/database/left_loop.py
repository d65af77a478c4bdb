"""Hides an event loop that a project's code has left running, as Playwright's sync API does.

Beside a running loop, Django refuses queries, and gives the thread other connections. So Sekali
hides the loop for its own queries, and shows it to the project's code, which still needs it.
"""

import asyncio
import inspect
import threading
from typing import Any

from operations.store.database.swapping import make_default


class _Thread(threading.local):
    hides = False
    loop: asyncio.AbstractEventLoop | None = None


_thread = _Thread()


class hidden:  # noqa: N801
    """A context manager that hides the thread's loop. Its value says whether the outer code does.

    This is a class because ``@contextmanager`` would cost each attempt much more.

    :param db: the attempt's connection, which must stay the default one inside the block
    :param hides: False shows the loop instead. A loop that the block starts is hidden afterwards
    """

    def __init__(self, db: Any = None, *, hides: bool = True) -> None:
        self._db, self._hides = db, hides

    def __enter__(self) -> bool:
        self._before = _thread.hides
        if _switch(self._hides):
            self._before = not self._hides  # the outer code may be running a loop of its own
            if self._db:
                make_default(self._db)
        return self._before

    def __exit__(self, *_: object) -> None:
        _switch(self._before)


def shown(db: Any) -> hidden:
    """Return a context for the project's code, which sees the loop and the connection ``db``."""
    return hidden(db, hides=False)


def _switch(hides: bool) -> bool:
    """Hide or show the thread's loop, and return whether that has changed anything."""
    _thread.hides = hides
    loop = asyncio._get_running_loop() if hides else _thread.loop
    # If gevent or eventlet has patched ``threading``, another greenlet may be running the loop.
    if loop is None or not inspect.isbuiltin(threading.get_ident):
        return False
    _thread.loop = loop if hides else None
    asyncio._set_running_loop(None if hides else loop)
    return True
