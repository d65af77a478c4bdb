"""Deprecated. Use ``inventory.views``, with ``SHOP_TASKS``."""

from sekali.deprecated import aliases

__getattr__ = aliases(__name__)
