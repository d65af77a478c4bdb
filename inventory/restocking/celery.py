"""A stock Celery application, made durable.

Most projects have only this one, and declare their tasks with ``shared_task``. In this project the
current application is Sekali's (``config.celery``), so the task names its application.
"""

import os
from typing import Any

from celery import Celery

from operations.celery import make_durable
from sekali.celery_settings import defaults
from sekali.conf import conf


def _configuration() -> dict[str, Any]:
    """Use the shop's broker, with its TLS and sentinels, and the shop's logging."""
    of_shop = defaults(conf, prefix="restocking.")
    # A stock worker sends these options to Flower, so they must be JSON.
    of_shop["broker_transport_options"].get("sentinel_kwargs", {}).pop("retry", None)
    return {
        **{name: value for name, value in of_shop.items() if name.startswith("broker_")},
        # Celery prefers $BROKER_URL to ``broker_url``, although kombu may not know its form.
        "broker_read_url": of_shop["broker_url"],
        "broker_write_url": of_shop["broker_url"],
        # RabbitMQ 4.3 refuses transient queues that are not exclusive.
        "control_queue_exclusive": True,
        "event_queue_exclusive": True,
        "task_default_queue": "restocking",
        "worker_enable_remote_control": conf.WORKER_REMOTE_CONTROL,
        "worker_send_task_events": conf.WORKER_EVENTS,
        "worker_hijack_root_logger": False,
    }


os.environ.setdefault("DJANGO_SETTINGS_MODULE", "config.settings")

app = Celery("restocking", set_as_current=False, include=["inventory.restocking.tasks"])
make_durable(app, only=["inventory.*"], keep_arguments=True)
app.add_defaults(_configuration)
