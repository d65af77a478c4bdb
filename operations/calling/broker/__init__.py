"""Sends the wake-ups of operations. ``operations.celery.pulling.sending`` does the publishing.

=================  ====================================================================
``interface``      what a broker can do, and the pause after a failure
``errors``         what a broker's methods raise
``selection``      chooses the Celery application whose broker carries the wake-ups
``after_commit``   publishes for callers, who must not notice a failure
``messages``       a wake-up, in Celery's protocol
``wake_ups``       limits how many wake-ups a queue gets
``lost_messages``  decides when a message counts as lost
``memory``         the broker for ``memory://``
=================  ====================================================================
"""

from typing import TYPE_CHECKING

from sekali import lazy

if TYPE_CHECKING:
    from operations.calling.broker.errors import BrokerUnavailable
    from operations.calling.broker.interface import Broker
    from operations.calling.broker.selection import get_broker
else:
    __getattr__ = lazy.exports(__name__, "errors", "selection", "interface")

__all__ = ["Broker", "BrokerUnavailable", "get_broker"]
