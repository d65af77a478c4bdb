from dataclasses import replace

from django.apps import AppConfig
from django.conf import settings


class TwinsApp(AppConfig):
    name = __package__

    def ready(self):
        if settings.SIDE == "control":
            _remove_guards()


def _remove_guards():
    """Remove the guard of each twin with ``is_control``. ``celery.py`` removes ``"declared"``."""
    from locks.cache import pending, running_calls
    from locks.leases import decorator
    from operations.store.accepting import debounced_order
    from operations.store.ending.wait_reasons import REASONS

    decorator._helper_wait = lambda _: 0
    debounced_order.applies_to = lambda _: False
    REASONS["lease"] = replace(REASONS["lease"], is_limited=True)
    pending.drop_unrecorded = lambda _: False
    running_calls._Call.keys = frozenset()
