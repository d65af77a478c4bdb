"""Registers Sekali's models on the project's admin site."""

from collections.abc import Iterator
from contextlib import contextmanager

from django.apps import apps
from django.contrib import admin

from sekali import lazy
from sekali.database import is_postgres
from sekali.routing import home_of


@contextmanager
def registering(app_label: str) -> Iterator[None]:
    """Prepare the admin site for the imports in the block, which register an app's models.

    Existing registrations are removed first, since some projects register every model
    automatically. Without PostgreSQL the new ones are removed too, since none of the pages would
    open.
    """
    _unregister(app_label)
    yield
    lazy.resolve(f"{app_label}.admin")
    if not is_postgres(home_of(app_label)):
        _unregister(app_label)


def _unregister(app_label: str) -> None:
    for model in apps.get_app_config(app_label).get_models():
        if admin.site.is_registered(model):
            admin.site.unregister(model)
