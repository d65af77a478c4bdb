"""Deprecated. Use ``inventory.tasks``, with ``SHOP_TASKS=all``."""

from inventory.supplier_dependency import SUPPLIER, calling_supplier  # noqa: F401  (their old path)
from sekali.deprecated import aliases

__getattr__ = aliases(__name__)
