"""Who runs a command, for logs."""

import getpass
import os


def login_name() -> str:
    """Return the user's login name, or "uid 1000" for a user without one, as in a container."""
    try:
        return getpass.getuser()
    except (KeyError, OSError):  # KeyError until Python 3.12, OSError since 3.13
        return f"uid {os.getuid()}"
