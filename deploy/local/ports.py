"""Free TCP ports of the loopback interface."""

import socket

HOST = "127.0.0.1"
_HIGHEST = 65_535


class Ports:
    """Gives out free ports, each one once on this machine, as long as this process lives.

    So two runs that start at the same time never share a port, and none takes the answer of the
    other's server for that of its own.
    """

    def take(self, preferred: int) -> int:
        """The preferred port or, if it is taken, the next free one.

        Raises ``RuntimeError`` if all ports up to the highest are taken.
        """
        for port in range(preferred, _HIGHEST + 1):
            if is_free(port) and _reserve(port):
                return port
        raise RuntimeError(f"no free port between {preferred} and {_HIGHEST}")


def is_free(port: int) -> bool:
    """Whether a server could listen on the port now."""
    # On some systems a port can be bound on one interface although a server listens on all of
    # them; on other systems it is the other way round.
    return _binds(HOST, port) and _binds("", port)


def _reserve(port: int) -> bool:
    """Take the name of the port, which one process can have. Linux frees it with the process."""
    name = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        name.bind(f"\0sekali-port-{port}")
    except OSError:
        name.close()
        return False
    name.detach()  # Stays open without this object.
    return True


def _binds(host: str, port: int) -> bool:
    with socket.socket() as probe:
        # Old connections in the state TIME_WAIT do not block the port.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
            probe.listen(1)
        except OSError:
            return False
        return True
