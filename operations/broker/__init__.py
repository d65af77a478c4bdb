"""The broker, which is Redis, Valkey or RabbitMQ, behind one interface.

===============  ======================================================================
``interface``    what each broker can do
``errors``       what a broker's methods raise
``selection``    chooses the broker by the scheme of ``BROKER_URL``
``after_commit`` publishes for callers, who must not notice a failure
``messages``     the message of an operation, in Celery's protocol
``queue_names``  the queues that Sekali always has
``redis``        Redis and Valkey
``rabbitmq``     RabbitMQ
``transport``    kombu's transports, through which workers receive messages, with guards
===============  ======================================================================
"""

from typing import TYPE_CHECKING

from sekali import lazy

if TYPE_CHECKING:
    from operations.broker.errors import BrokerUnavailable
    from operations.broker.interface import Broker, DeadMessage
    from operations.broker.selection import get_broker
else:
    __getattr__ = lazy.exports(__name__, "errors", "selection", "interface")

__all__ = ["Broker", "BrokerUnavailable", "DeadMessage", "get_broker"]
