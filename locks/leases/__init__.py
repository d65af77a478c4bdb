"""Leases. Application code imports their names from ``locks``."""

from typing import TYPE_CHECKING

from sekali import lazy

if not TYPE_CHECKING:
    __getattr__ = lazy.exports(__name__)
