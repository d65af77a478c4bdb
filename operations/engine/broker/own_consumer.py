"""The consumer of Sekali's own application: Celery's, without the set-up of delayed messages.

No wake-up is delayed. With quorum queues, Celery would declare 28 queues for delays, and would do
so on the broker that ``$CELERY_BROKER_URL`` names, which may belong to another application.
"""

from celery.worker import consumer

_STEPS = consumer.Consumer.Blueprint.default_steps


class Consumer(consumer.Consumer):
    class Blueprint(consumer.Consumer.Blueprint):
        default_steps = tuple(step for step in _STEPS if not step.endswith(":DelayedDelivery"))
