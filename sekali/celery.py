"""Sekali's own Celery application. Only workers and Flower need it; publishing does not.

This module can be imported before Django is set up, so it names the parts of the worker by strings.
"""

from typing import Any

import django
from celery import Celery
from celery.loaders.base import BaseLoader
from celery.utils.imports import instantiate
from django.apps import apps

from sekali.celery_settings import defaults
from sekali.conf import conf

__all__ = ["app"]


class Loader(BaseLoader):  # type: ignore[misc]
    def read_configuration(self, *_: object) -> dict[str, Any]:
        return defaults(conf)

    def import_default_modules(self) -> Any:
        _call("operations.worker.startup:prepare_program", self.app)
        with instantiate("operations.worker.logging_setup:kept"):
            modules = super().import_default_modules()
        _call("operations.worker.kind_tasks:register", self.app)
        return modules


class Application(Celery):  # type: ignore[misc]
    """A Celery application that is separate from the project's.

    This application never becomes the current one, so a ``shared_task`` that a handler sends goes
    to the project's workers. It also ignores ``$CELERY_BROKER_URL`` and ``$CELERY_RESULT_BACKEND``,
    which Celery prefers to any setting.
    """

    #: Tells this application from the project's, for code that must not import this module.
    is_of_sekali = True
    backend_cls = "disabled"

    def set_current(self) -> None:
        pass

    def set_default(self) -> None:
        pass

    def connection_for_read(self, url: str | None = None, **options: Any) -> Any:
        return super().connection_for_read(url or self.conf["broker_url"], **options)

    def connection_for_write(self, url: str | None = None, **options: Any) -> Any:
        return super().connection_for_write(url or self.conf["broker_url"], **options)

    def connection(self, hostname: str | None = None, *args: Any, **options: Any) -> Any:
        return super().connection(hostname or self.conf["broker_url"], *args, **options)


def _call(path: str, app: Celery) -> Any:
    # Commands such as `celery inspect` connect without having set Django up.
    if not apps.models_ready:
        django.setup()
    return instantiate(path, app)


app = Application(
    "sekali",
    loader="sekali.celery:Loader",
    amqp=lambda app: _call("operations.worker.startup:Amqp", app),
    # Always install Celery's Django fixup. Celery would do so only if $DJANGO_SETTINGS_MODULE is
    # already set.
    fixups=[lambda app: instantiate("celery.fixups.django:DjangoFixup", app).install()],
)
app.steps["worker"].update(
    ("operations.worker.startup:Setup", "operations.worker.child_watch:ChildWatch")
)
