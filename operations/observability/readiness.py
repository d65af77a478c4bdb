"""Tells systemd when a process is ready, for units with ``Type=notify``."""

import os
import socket


def tell_ready() -> None:
    """Send ``READY=1`` to systemd. Without ``NOTIFY_SOCKET``, do nothing."""
    # Remove the variable, so that no child process notifies systemd in this one's name.
    address = os.environ.pop("NOTIFY_SOCKET", "")
    if not address:
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifying:
        # "@" stands for the zero byte with which an abstract address begins.
        notifying.sendto(b"READY=1", address.replace("@", "\0", 1))
