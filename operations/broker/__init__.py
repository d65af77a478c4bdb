"""The broker, which is Redis, Valkey or RabbitMQ, behind one interface.

===============  ======================================================================
``interface``    what each broker can do
``selection``    chooses the broker by the scheme of ``BROKER_URL``
``after_commit`` publishes for callers, who must not notice a failure
``messages``     the message of an operation, in Celery's protocol
``queue_names``  the queues that belong to no kind
``redis``        Redis and Valkey
``rabbitmq``     RabbitMQ
``transport``    kombu's transports, through which workers receive messages, with guards
===============  ======================================================================
"""

from operations.broker.deprecated import Marker
from operations.broker.interface import Broker, BrokerUnavailable, DeadMessage
from operations.broker.selection import get_broker
from sekali.deprecated import aliases

__getattr__ = aliases(__name__)

__all__ = ["Broker", "BrokerUnavailable", "DeadMessage", "Marker", "get_broker"]
