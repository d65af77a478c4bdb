"""The supplier, an outside service that knows what each user owns, and delivers stock.

===========  =====================================================================
``client``   fetches the snapshot of a user, page by page, and places orders
``page``     reads one page, as it was meant
``errors``   why there is no snapshot
===========  =====================================================================
"""

from inventory.supplier.client import (
    CONNECT_TIMEOUT,
    MAX_PAGES,
    PAGE_SIZE,
    Snapshot,
    fetch,
    order,
)
from inventory.supplier.errors import (
    SnapshotChanging,
    SupplierError,
    SupplierRefused,
    SupplierUnavailable,
    SupplierUnusable,
)
from inventory.supplier.page import MAX_PAGE_BYTES

__all__ = [
    "fetch",
    "order",
    "Snapshot",
    # what it raises
    "SnapshotChanging",
    "SupplierError",
    "SupplierRefused",
    "SupplierUnavailable",
    "SupplierUnusable",
    # limits
    "CONNECT_TIMEOUT",
    "MAX_PAGES",
    "MAX_PAGE_BYTES",
    "PAGE_SIZE",
]
