"""Reads the header ``Retry-After``, for the clients of dependencies."""

from sekali.retry_after import LONGEST, seconds_of

__all__ = ["LONGEST", "seconds_of"]
