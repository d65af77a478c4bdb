"""Keeps django-cachalot from caching Sekali's tables.

Those tables are changed by triggers and by statements that bypass Django's cursor, so cachalot
would never learn that a cached result is out of date.
"""

from importlib import import_module
from typing import Any

from django.apps import AppConfig, apps

_UNCACHABLE = "CACHALOT_UNCACHABLE_TABLES"


def exempt(app: AppConfig) -> None:
    """Add the app's tables to cachalot's uncachable ones, without changing Django's settings.

    Call this function from ``AppConfig.ready()``.
    """
    if not apps.is_installed("cachalot"):
        return
    loaded = import_module("cachalot.settings").cachalot_settings
    tables = {model._meta.db_table for model in app.get_models()}
    convert = loaded.converters[_UNCACHABLE]

    def with_ours(value: Any) -> frozenset[str]:
        return frozenset({*convert(value), *tables})

    # Change both the converter and the loaded value. Cachalot reads its settings in its own
    # ``ready()``, which may come before or after ours.
    loaded.add_converter(_UNCACHABLE)(with_ours)
    setattr(loaded, _UNCACHABLE, frozenset({*getattr(loaded, _UNCACHABLE), *tables}))
