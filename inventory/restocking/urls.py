"""Deprecated. Use ``inventory.urls``, with ``SHOP_TASKS``."""

from sekali.deprecated import aliases

__getattr__ = aliases(__name__)
