"""Remembers why a worker cannot claim calls, for its row in the table of nodes.

The main process renews that row on a connection that stays open, while the pool may be refused new
ones, as after a change of password. The pool's processes therefore leave their error in memory
that they inherit from the main process. They take no lock, since the next claim corrects a race.
"""

import mmap
import struct
import time

#: Failures are reported once they have lasted ``LASTING`` seconds without a success, and until
#: ``FORGOTTEN_AFTER`` seconds after the last one.
LASTING, FORGOTTEN_AFTER = 20.0, 300.0

#: Whether the latest claim has failed, the times of the first and the last failure, and the error.
_RECORD = struct.Struct("?dd400s")
_shared = mmap.mmap(-1, _RECORD.size)


def note(error: Exception) -> None:
    has_failed, first, last, _ = _RECORD.unpack(_shared)
    now, text = time.monotonic(), " ".join(str(error).split())
    if not has_failed or now - last > FORGOTTEN_AFTER:
        first = now
    _shared[:] = _RECORD.pack(True, first, now, text.encode(errors="replace"))


def forget() -> None:
    _shared[0] = False


def lasting() -> str:
    """Return the latest error if claims keep failing, or ``""``."""
    has_failed, first, last, text = _RECORD.unpack(_shared)
    if has_failed and last - first >= LASTING and time.monotonic() - last < FORGOTTEN_AFTER:
        return str(text.replace(b"\0", b"").decode(errors="ignore"))
    return ""
