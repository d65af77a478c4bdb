"""Who runs a command, for logs."""

import getpass
import os


def login_name() -> str:
    """Return the user's login name, or "uid 1000" for a user without one, as in a container."""
    try:
        return getpass.getuser()
    except OSError:
        return f"uid {os.getuid()}"
