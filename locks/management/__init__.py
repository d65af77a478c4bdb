"""The commands ``leases``, ``caches`` and ``warm_cache``. ``base`` has their base class."""
