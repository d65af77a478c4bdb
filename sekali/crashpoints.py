"""Named places in the code at which a test can kill or stop the process.

They do nothing unless ``CRASH_DIR`` is set when the process starts. Then :func:`crash_point`
looks for a file of its name in that directory and renames it. The one process that succeeds does
what the file says:

- ``visit``: nothing more
- ``kill``: SIGKILL to this process
- ``stop``: SIGSTOP to this process
- ``kill-parent``: SIGKILL to the parent, then to this process

A test can thus kill one process, once, at an exact line, without a restart.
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
    "fence.committed",  # an effect is committed and not the last one, cached values are not dropped
    "step.before",
    "step.ran",  # a step's work is done or its call has returned, and nothing of it is committed
    "step.committed",
    "wait.committed",  # the operation is asleep, its lease is still held
    "settle.committed",  # the end is committed, the woken operation is not published
    "woken.chosen",  # the woken operation is unparked, and no worker is woken for it
    "attempt.over",  # all is written and released, the message is not acknowledged
    "dispatch.taken",  # operations are chosen, and no worker is woken for them
    "dispatch.published",
    "rescue.committed",  # the row is rescued, the lease of the lost attempt is still held
    "letters.read",  # dead messages are read, none is stored
    "letters.stored",  # dead letters are committed, the messages are still in the queue
    "run.decided",  # a step of a replay run is made, not committed
    "run.committed",  # dead letters are replayed, their operations have no messages
    "message.taken",  # the worker's main process has received the message and not read it
    "broker.forgotten",  # operations no longer wait for their own messages, and nobody is woken
    "purchase.reserved",
    "purchase.answered",  # nothing of the answer of the gateway is stored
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
        # Only one process can rename the file. The test may delete it at once.
        requested.rename(f"{requested}.{os.getpid()}.reached")
    except FileNotFoundError:
        return
    if what == "visit":
        return
    if what == "stop":
        os.kill(os.getpid(), signal.SIGSTOP)
        time.sleep(0.05)  # until the signal arrives, if this is not the main thread
        return
    if what == "kill-parent":
        os.kill(os.getppid(), signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(60)  # until the signal arrives
