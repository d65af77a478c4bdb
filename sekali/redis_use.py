"""Tells whether the project uses Redis for more than counters. If not, any version of it will do.

Only the app ``operations`` knows the answer. It replaces these functions for the lower layers.
"""

from collections.abc import Callable

is_used: Callable[[], bool] = lambda: True  # noqa: E731
#: Returns each ``resource`` whose calls take a lease.
leased_resources: Callable[[], list[str]] = list
