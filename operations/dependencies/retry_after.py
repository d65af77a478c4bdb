"""Reads the header ``Retry-After``, for the clients of dependencies."""

from operations.formats.retry_after import LONGEST, seconds_of

__all__ = ["LONGEST", "seconds_of"]
