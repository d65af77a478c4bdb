"""Named places in the code at which a test can kill or stop the process.

A crash point does nothing unless ``CRASH_DIR`` is set when the process starts. Then
:func:`crash_point` looks in that directory for a file with the point's name, and renames the file.
The one process that succeeds does what the file says:

- ``visit``: nothing more
- ``kill``: SIGKILL to this process
- ``stop``: SIGSTOP to this process
- ``kill-parent``: SIGKILL to the parent, then to this process

A test can thus kill one process, once, at an exact line, without a restart. The comments in
:data:`POINTS` say how far the work has got at each point.
"""

import os
import signal
import time
from pathlib import Path

POINTS = (
    "accept.stored",  # the row is committed, the message is not published
    "accept.published",
    "claim.made",
    "lease.acquired",
    "handler.returned",  # the effects of an atomic handler are written, not committed
    # A handler has committed an effect that isn't its last, but the cache isn't invalidated yet.
    "fence.committed",
    "step.before",
    "step.ran",  # a step's function has returned, but nothing of the step is committed
    "step.committed",
    "wait.committed",  # the call is stored as sleeping, but its lease is still held
    "settle.committed",  # the outcome is committed, but no worker is woken for the next call
    "woken.chosen",  # a waiting call is free to start, but no worker has been woken for it
    "attempt.over",  # all is written and released, the message is not acknowledged
    "dispatch.taken",  # the dispatcher has chosen due calls, but has woken no worker yet
    "dispatch.published",
    "rescue.committed",  # the row is rescued, the lease of the lost attempt is still held
    "run.decided",  # a step of a bulk action is made, but not committed
    "run.committed",  # dead letters are replayed, but their calls have no messages yet
    "message.taken",  # the worker's main process has received the message and not read it
    "broker.forgotten",  # calls have stopped waiting for overdue messages; no worker is woken yet
    "purchase.reserved",
    "purchase.answered",  # the payment gateway has responded, but nothing of that is stored
    "purchase.compensated",
    "repair.refunded",
    "sync.fetched",
)

_directory = os.environ.get("CRASH_DIR", "")


def crash_point(name: str) -> None:
    """Kill or stop this process here, if a test has asked for it.

    :param name: one of :data:`POINTS`
    """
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
