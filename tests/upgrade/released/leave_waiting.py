"""Run by an earlier release, without a worker: leave operations waiting for many reasons."""

from datetime import timedelta
from decimal import Decimal

from deliveries.operations import count, load, lose, notify, rest, send
from earlier import Dispatcher, execute, get_broker

handles = [
    send.enqueue(),
    lose.enqueue("lost", Decimal("2.50")),
    *(load.enqueue(f"load-{n}") for n in range(3)),
    *(notify.enqueue(f"notify-{n}", "post") for n in range(8)),
]
for handle in handles:
    execute(handle.id, handle.kind, process="old/1")
Dispatcher(get_broker()).round()
resting = rest.enqueue()  # after the round, which could end its short sleep
execute(resting.id, resting.kind, process="old/1")
count.enqueue("replaced", "north")
count.enqueue("count", "north")
notify.schedule("daily", every=timedelta(days=1), arguments={"name": "tick", "courier": "van"})
