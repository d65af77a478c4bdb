"""The configuration of the shop's Celery application, derived from the shop's settings.

Most projects write ``CELERY_*`` settings instead, which also override these values.
"""

from typing import Any

from kombu.entity import Exchange, Queue

from sekali.celery_settings import defaults
from sekali.conf import conf


def for_tasks() -> dict[str, Any]:
    """Return the whole configuration. Tasks get the same time limits as operations."""
    return {
        **for_broker(),
        "task_soft_time_limit": conf.SEKALI_SOFT_TIME_LIMIT,
        "task_time_limit": conf.SEKALI_TIME_LIMIT,
        # Stored restocks may name the second queue. Flower needs objects here, not a dict.
        "task_queues": [Queue(name, Exchange(name), name) for name in ("celery", "restocking")],
        # A message that waits in a busy worker could be running in another one.
        "worker_prefetch_multiplier": 1,
    }


def for_broker() -> dict[str, Any]:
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
        "worker_enable_remote_control": conf.WORKER_REMOTE_CONTROL,
        "worker_send_task_events": conf.WORKER_EVENTS,
        "worker_hijack_root_logger": False,
    }
