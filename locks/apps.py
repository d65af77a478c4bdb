from django.apps import AppConfig
from django.core import checks

from locks.cache.checks import check_cache
from locks.leases.checks import check_lease_server
from sekali import query_caches, unmigrated
from sekali.discovery import discover


class LocksApp(AppConfig):
    name = "locks"
    default_auto_field = "django.db.models.BigAutoField"

    def ready(self) -> None:
        checks.register(check_lease_server, "locks")
        checks.register(check_cache, "locks")
        unmigrated.connect(self)
        query_caches.exempt(self)
        discover("caches")
