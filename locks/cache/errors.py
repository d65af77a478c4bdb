"""Errors of cached reads. A read never fails only because the cache server does."""


class CacheUnavailable(Exception):
    """The cache server didn't respond, returned an error, or was skipped after a recent failure.

    This exception never leaves the package ``locks``.
    """


class Overloaded(Exception):
    """Too many loads from the source are running, and none ended in time. Try again later."""
