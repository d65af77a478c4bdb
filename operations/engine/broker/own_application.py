"""Sekali's own Celery application, on ``SEKALI_BROKER_URL``. Its workers run only operations.

It serves a project that has no suitable application; see ``sending.carries_wake_ups()``.
"""

from functools import cache
from typing import Any

from celery import Celery

from operations.celery.application import add_worker_steps
from operations.engine.broker import celery_settings
from sekali.conf import conf


class Application(Celery):
    """Never becomes current, so a ``shared_task`` that a handler sends goes to the project."""

    #: Tells this application from the project's, for code that must not import this module.
    is_of_sekali = True
    #: Celery would prefer ``$CELERY_RESULT_BACKEND`` to a setting.
    backend_cls = "disabled"

    def set_current(self) -> None:
        pass

    def set_default(self) -> None:
        pass


def get() -> Any:
    return _for_broker(conf.BROKER_URL)


@cache
def _for_broker(_url: str) -> Application:
    prefix = celery_settings.PREFIX
    settings = celery_settings.of_broker(conf) | {
        "control_exchange": f"{prefix}celery",
        "event_exchange": f"{prefix}celeryev",
        # A quorum queue stays available while one node of a RabbitMQ cluster is down.
        "task_create_missing_queue_type": "quorum",
        "worker_consumer": "operations.engine.broker.own_consumer:Consumer",
        "worker_proc_alive_timeout": 30.0,
    }
    # Leave out Celery's Django fixup, since a management command has already set Django up.
    app = Application("sekali", fixups=[], changes=settings)
    add_worker_steps(app)
    return app
