"""How this process appears to operators in the list of leases."""

import json
import os
import socket
from functools import cache

HOST = socket.gethostname()

_names: list[str] = []


def set_process_name(name: str) -> None:
    """Name this process and its later children, for example after the node of a worker."""
    _names[:] = [name]
    identity_json.cache_clear()


def process_name() -> str:
    """Return the name given by :func:`set_process_name`, or an empty string."""
    return _names[0] if _names else ""


@cache
def identity_json() -> str:
    """Return this process's host, pid and name as a JSON list."""
    return json.dumps([HOST, os.getpid(), process_name()])


os.register_at_fork(after_in_child=identity_json.cache_clear)
