"""Keeps django-cachalot from caching Sekali's tables.

Triggers and statements that bypass Django's cursor change them, so it would never learn that a
cached result is out of date.
"""

from importlib import import_module
from typing import Any

from django.apps import AppConfig, apps

_UNCACHABLE = "CACHALOT_UNCACHABLE_TABLES"


def exempt(app: AppConfig) -> None:
    """Call it from ``ready()``. The project's settings stay as they are."""
    if not apps.is_installed("cachalot"):
        return
    loaded = import_module("cachalot.settings").cachalot_settings
    tables = {model._meta.db_table for model in app.get_models()}
    convert = loaded.converters[_UNCACHABLE]

    def with_ours(value: Any) -> frozenset[str]:
        return frozenset({*convert(value), *tables})

    # It reads its settings in its own ``ready()``, which may come before or after ours.
    loaded.add_converter(_UNCACHABLE)(with_ours)
    setattr(loaded, _UNCACHABLE, frozenset({*getattr(loaded, _UNCACHABLE), *tables}))
