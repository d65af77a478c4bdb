"""Sends the wake-ups of operations. ``operations.celery.pulling.sending`` does the publishing.

=================  ====================================================================
``interface``      what a broker can do, and the pause after a failure
``selection``      chooses the Celery application whose broker carries the wake-ups
``messages``       a wake-up, in Celery's protocol
``wake_ups``       limits how many wake-ups a queue gets
``waker``          the dispatcher's wake-ups, for calls that no worker is about to take
``introductions``  tells workers the deployment of calls that need no wake-up
``memory``         the broker for ``memory://``
=================  ====================================================================
"""

from typing import TYPE_CHECKING

from sekali import lazy

if TYPE_CHECKING:
    from operations.engine.broker.interface import Broker
    from operations.engine.broker.selection import get_broker
else:
    __getattr__ = lazy.exports(__name__, "selection", "interface")

__all__ = ["Broker", "get_broker"]
