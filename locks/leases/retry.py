"""Retries a request to the lease store when the reply was lost."""

from collections.abc import Callable

from locks.leases.errors import LeaseUnavailable


def retry_once[T](call: Callable[[], T]) -> T:
    """Call again if the connection or the answer was lost.

    Every call to a store may be repeated. Raises :class:`LeaseUnavailable` when the second
    call fails too, or when the store answered the first one with an error.
    """
    try:
        return call()
    except LeaseUnavailable as error:
        if error.answered:
            raise
    return call()
