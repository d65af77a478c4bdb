"""What goes wrong at the same time as the faults of processes and servers.

The network, the gateway, the supplier, messages that nobody can read, and decisions of operators.
"""

import random
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass

from amqp.exceptions import AMQPError
from django.db import InternalError, connection, transaction
from redis.exceptions import RedisError

from inventory.caches import PRODUCT
from inventory.models import Product
from locks import LeaseUnavailable
from operations.formats.choices import RunAction
from operations.operators.bulk_actions import runs
from operations.operators.bulk_actions.letter_filter import LetterFilter
from operations.store.controls import kind_controls
from operations.store.database import persistently, was_idle_too_long
from operations.store.housekeeping.prune import prune
from tests.lab.accepting import backlog, operator
from tests.lab.bad_messages import KIND, QUEUE, Bad
from tests.lab.proxy import Proxy
from tests.lab.rabbitmq import RabbitServer
from tests.lab.services import ValkeyServer
from tests.purchases.market import SKU
from tests.sandbox.controls import SandboxControls

_GARBAGE = (
    Bad("bytes", b"\x00\xff\x00", {"task": KIND, "id": "x"}),
    Bad("no task", b"[[], {}, {}]"),
    Bad("unknown", b"[[], {}, {}]", {"task": "elsewhere.mail", "id": "y"}),
)
#: ``basic.publish`` to the default exchange, which only the messages of operations use. A lost
#: acknowledgement would be kept until the connection ends, and no network loses one and delivers
#: what follows.
_AMQP_PUBLISH = bytes([0, 60, 0, 40, 0, 0, 0])
_KINDS = ("scripted.local", "scripted.split", "scripted.fifo", "purchases.purchase")


@dataclass
class Disturbances:
    """Its public methods are the faults. Each one ends its fault itself.

    :param wires: the connections of some processes to their servers, by setting
    """

    broker: ValkeyServer | RabbitServer
    sandbox: SandboxControls
    wires: Mapping[str, Proxy]
    random: random.Random

    def gateway_slow(self) -> None:
        self._fault("gateway", {"mode": "slow", "delay_s": 1.5, "ratio": 0.5})

    def gateway_fails(self) -> None:
        self._fault("gateway", {"mode": "error", "ratio": 0.5})

    def gateway_loses_answers(self) -> None:
        """It charges, and nobody is told."""
        self._fault("gateway", {"mode": "drop_reply", "ratio": 0.5})

    def gateway_fails_then_succeeds(self) -> None:
        """It responds with 500, and completes the request after the retry has begun."""
        late = {"mode": "error_then_succeed", "delay_s": 1.5, "ratio": 0.5, "creates": True}
        self._fault("gateway", late)
        time.sleep(1.5)

    def supplier_fails(self) -> None:
        self._fault("supplier", {"mode": "error", "ratio": 0.5})

    def supplier_loses_answers(self) -> None:
        self._fault("supplier", {"mode": "drop_reply", "delay_s": 0.5, "ratio": 0.5})

    def messages_lost(self) -> None:
        """They never reach the broker, and nobody is told."""
        publish = _AMQP_PUBLISH if isinstance(self.broker, RabbitServer) else b"LPUSH"
        for _ in range(3):
            self.wires["BROKER_URL"].drop_request(publish)
            time.sleep(0.5)

    def requests_lost(self) -> None:
        """Single ones, with their connections."""
        self._lose(Proxy.reset_before)

    def answers_lost(self) -> None:
        """The server does what it was asked to, and its client is not told."""
        self._lose(Proxy.reset_after)

    def network_slow(self) -> None:
        wire = self.random.choice([*self.wires.values()])
        wire.delay(0.05)
        time.sleep(2)
        wire.heal()

    def garbage_in_the_queue(self) -> None:
        bad = self.random.choice(_GARBAGE)
        with suppress(OSError, AMQPError, RedisError):  # the broker may be down
            if isinstance(self.broker, RabbitServer):
                with self.broker.connect() as connection:
                    bad.publish(connection.channel(), QUEUE)
            else:
                with self.broker.client() as client:
                    client.lpush(QUEUE, bad.as_item)

    def product_renamed(self) -> None:
        """The pages that clients have open are outdated."""
        name = f"Thing {self.random.randrange(1_000_000)}"

        def rename() -> None:
            with transaction.atomic():
                PRODUCT.invalidate(sku=SKU)
                Product.objects.filter(sku=SKU).update(name=name)

        _decide(rename)

    def kind_paused(self) -> None:
        kind = self.random.choice(_KINDS)
        _decide(lambda: kind_controls.change(kind, operator(), "The lab.", paused=True))
        time.sleep(1)
        _decide(lambda: kind_controls.change(kind, operator(), "The lab.", paused=False))

    def dead_letters_replayed(self) -> None:
        """All of a kind, by a run."""
        letters = LetterFilter(kind=self.random.choice(_KINDS))
        _decide(lambda: runs.start(RunAction.REPLAY, letters, operator(), ""))

    def old_operations_pruned(self) -> None:
        """While others are accepted and end."""
        _decide(lambda: backlog(2_000, state="cancelled", analyze=False))
        with suppress(LeaseUnavailable):  # the database has died while old leases were deleted
            _decide(prune)

    def _lose(self, how: Callable[[Proxy], None]) -> None:
        for _ in range(10):
            how(self.random.choice([*self.wires.values()]))
            time.sleep(0.1)

    def _fault(self, part: str, fault: dict[str, object]) -> None:
        self.sandbox.faults(**{part: fault})
        time.sleep(3)
        self.sandbox.faults()


def _decide(decision: Callable[[], object]) -> None:
    """Wait for the database, which may be down.

    On a busy machine, the lab's short timeout may also end a decision's transaction.
    """
    while True:
        try:
            persistently(decision, patience=60)
        except InternalError as error:
            if not was_idle_too_long(error):
                raise
            connection.close()
        else:
            return
