"""Sekali's own Celery application. Only workers and Flower need it; publishing does not.

This module can be imported before Django is set up, so it names the parts of the worker by strings.
"""

import os
from typing import Any

import django
from celery import Celery
from celery.loaders.base import BaseLoader
from celery.utils.imports import instantiate
from django.apps import apps

from sekali.celery_settings import configuration, name_prefix
from sekali.conf import conf

__all__ = ["app", "make_app"]


class Loader(BaseLoader):  # type: ignore[misc]
    def read_configuration(self, *_: object) -> dict[str, Any]:
        return configuration()

    def import_default_modules(self) -> Any:
        # Queues without a prefix may hold messages of the project's tasks, even if the project has
        # since moved to a Celery application of its own.
        if not name_prefix():
            self.app._include_project_tasks()
        _call("operations.worker.startup:prepare_program", self.app)
        with instantiate("operations.worker.logging_setup:kept"):
            modules = super().import_default_modules()
        _call("operations.worker.kind_tasks:register", self.app)
        return modules


class Application(Celery):  # type: ignore[misc]
    """A Celery application that is separate from the project's, until :meth:`adopt_project`.

    This application never becomes the current one, so a ``shared_task`` that a handler sends goes
    to the project's workers. It also ignores ``$CELERY_BROKER_URL`` and ``$CELERY_RESULT_BACKEND``,
    which Celery prefers to any setting.
    """

    #: Whether the project sends its tasks through this application.
    has_project_tasks = False
    #: Whether this application's workers run the project's tasks.
    runs_project_tasks = False
    backend_cls: str | None = "disabled"

    def adopt_project(self) -> None:
        """Become the project's current Celery application, and run the project's tasks too."""
        self.has_project_tasks = True
        self.set_current()
        self.set_default()
        self._include_project_tasks()

    def _include_project_tasks(self) -> None:
        if not self.runs_project_tasks:
            self.runs_project_tasks, self.backend_cls = True, None
            self.autodiscover_tasks(lambda: [config.name for config in apps.get_app_configs()])

    def set_current(self) -> None:
        if self.has_project_tasks:
            super().set_current()

    def set_default(self) -> None:
        if self.has_project_tasks:
            super().set_default()

    def connection_for_read(self, url: str | None = None, **options: Any) -> Any:
        return super().connection_for_read(url or self._own_url(), **options)

    def connection_for_write(self, url: str | None = None, **options: Any) -> Any:
        return super().connection_for_write(url or self._own_url(), **options)

    def connection(self, hostname: str | None = None, *args: Any, **options: Any) -> Any:
        return super().connection(hostname or self._own_url(), *args, **options)

    def _own_url(self) -> str | None:
        # Use the configured URL if $CELERY_BROKER_URL only repeats Sekali's. Celery's command line
        # copies $BROKER_URL to that variable, in a form that kombu may not know.
        leave_to_celery = os.getenv("CELERY_BROKER_URL") != conf.BROKER_URL
        return None if self.has_project_tasks and leave_to_celery else self.conf["broker_url"]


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


def make_app(name: str) -> Celery:
    """Deprecated: the application of a project that uses ``from sekali.settings import *``."""
    app.main = name
    app.adopt_project()
    return app
