"""Named places in the code at which a test can kill or stop the process.

A crash point does nothing unless ``CRASH_DIR`` is set when the process starts. Then
:func:`crash_point` looks in that directory for a file with the point's name, and renames the file.
The one process that succeeds does what the file says:

- ``visit``: nothing more
- ``kill``: SIGKILL to this process
- ``stop``: SIGSTOP to this process
- ``kill-parent``: SIGKILL to the parent, then to this process

A test can thus kill one process, once, at an exact line, without a restart. The tests list the
points, and say how far the work has got at each.
"""

import os
import signal
import time
from pathlib import Path

_directory = os.environ.get("CRASH_DIR", "")


def crash_point(name: str) -> None:
    """Kill or stop this process here, if a test has asked for it."""
    if _directory:
        _crash(name)


def _crash(name: str) -> None:
    requested = Path(_directory, name)
    try:
        what = requested.read_text().strip()
        # The rename picks one process. Read the file first, since the test may delete it at once.
        requested.rename(f"{requested}.{os.getpid()}.reached")
    except FileNotFoundError:
        return
    if what == "visit":
        return
    if what == "stop":
        os.kill(os.getpid(), signal.SIGSTOP)
        time.sleep(0.05)  # wait for the signal, which isn't immediate outside the main thread
        return
    if what == "kill-parent":
        os.kill(os.getppid(), signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(60)  # wait for the signal
