"""The admin pages of leases and of pending invalidations. ``read_only`` has their base class."""

from sekali.admin_site import registering

with registering("locks"):
    from locks.admin.invalidations import InvalidationAdmin
    from locks.admin.leases import LeaseAdmin

__all__ = ["InvalidationAdmin", "LeaseAdmin"]
