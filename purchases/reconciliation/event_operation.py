"""Deprecated. Use ``purchases.tasks``."""

from sekali.deprecated import aliases

__getattr__ = aliases(__name__)

EVENT_KIND = "purchases.event"
