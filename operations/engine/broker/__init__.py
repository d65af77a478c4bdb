"""Sends the wake-ups of operations. Start with ``interface``.

===================  ====================================================================
``interface``        what a broker can do, and the pause after a failure
``selection``        chooses the Celery application whose broker carries the wake-ups
``sending``          publishes to that broker, and ``memory`` stands in for ``memory://``
``messages``         a wake-up, in Celery's protocol
``wake_ups``         limits how many wake-ups a queue gets
``waker``            the dispatcher's wake-ups, for calls that no worker is about to take
``introductions``    tells workers the deployment of calls that need no wake-up
``own_application``  the application for a project whose own can't carry wake-ups, with
                     its ``celery_settings``, ``own_consumer`` and ``rabbitmq_tls``
===================  ====================================================================
"""

lazy from operations.engine.broker.selection import get_broker

__all__ = ["get_broker"]
