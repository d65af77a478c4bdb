"""Touches a file to show that a process is alive, for health checks that ask no server.

:func:`show_life` is called from code that would stop if the process hung: a worker's event loop, or
the dispatcher's main loop. A separate thread would keep touching the file.
"""

from contextlib import suppress
from pathlib import Path

from sekali.conf import conf

#: Seconds between two touches of the file by a worker.
INTERVAL = 5.0


def show_life() -> None:
    """Touch the file ``SEKALI_ALIVE_PATH``, if that setting is given.

    If the file cannot be written, only the health check fails.
    """
    if conf.SEKALI_ALIVE_PATH:
        with suppress(OSError):
            Path(conf.SEKALI_ALIVE_PATH).touch()
