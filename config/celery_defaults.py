"""The configuration of the shop's Celery application, derived from the shop's settings.

Most projects write ``CELERY_*`` settings instead, which also override these values.
"""

from typing import Any

from kombu.entity import Exchange, Queue

from operations.engine.broker.celery_settings import of_broker
from sekali import env
from sekali.conf import conf

REMOTE_CONTROL = env.flag(
    "WORKER_REMOTE_CONTROL",
    False,
    "Workers obey `celery control`, from anyone who can write to the broker.",
)
VISIBILITY_TIMEOUT = env.seconds(
    "SEKALI_VISIBILITY_TIMEOUT",
    300,
    "Redis delivers the message of a lost worker's task again after this time, or after twice "
    "SEKALI_TIME_LIMIT if that is longer.",
)


def for_tasks() -> dict[str, Any]:
    """Return the whole configuration. Tasks get the same time limits as operations."""
    return {
        **for_broker(),
        "task_soft_time_limit": conf.SEKALI_SOFT_TIME_LIMIT,
        "task_time_limit": conf.SEKALI_TIME_LIMIT,
        # Stored restocks may name the second queue. Flower needs objects here, not a dict.
        "task_queues": [Queue(name, Exchange(name), name) for name in ("celery", "restocking")],
        # On RabbitMQ, the queues of operations stay available while one node of a cluster is down.
        "task_create_missing_queue_type": "quorum",
        # A message that waits in a busy worker could be running in another one.
        "worker_prefetch_multiplier": 1,
        "worker_max_memory_per_child": conf.SEKALI_CHILD_MEMORY * 1024,
    }


def for_broker() -> dict[str, Any]:
    """Use the shop's broker, with its TLS and sentinels, and the shop's logging."""
    of_shop = of_broker(conf, prefix="restocking.")
    visibility_timeout = max(VISIBILITY_TIMEOUT, 2 * conf.SEKALI_TIME_LIMIT)
    of_shop["broker_transport_options"]["visibility_timeout"] = visibility_timeout
    return {
        **of_shop,
        "worker_enable_remote_control": REMOTE_CONTROL,
        "worker_send_task_events": conf.WORKER_EVENTS,
        "worker_hijack_root_logger": False,
    }
