"""Where leases are stored: keys on a Valkey or Redis server, or rows in Postgres.

Start with ``interface``, which each backend implements. ``selection`` chooses the backend.
"""

from typing import TYPE_CHECKING

from sekali import lazy

if not TYPE_CHECKING:
    __getattr__ = lazy.exports(__name__)
