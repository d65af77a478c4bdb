"""Ends the claims of a process or thread that cannot end them itself."""

from collections.abc import Callable

from operations.engine.pulling import task_events
from operations.running.attempts import complete_rescue, publish_woken
from operations.store.ending.rescue import Rescued
from operations.store.waiting.messages import Envelope

#: A function of ``store.ending.rescue``, which takes the name under which the calls were claimed.
Ending = Callable[[str], tuple[list[Rescued], list[Envelope]]]


def end_claims(claimed_by: str, ending: Ending) -> None:
    """Store how the attempts have ended, and release their leases. This is safe to repeat."""
    rescued, woken = ending(claimed_by)
    for call in rescued:
        task_events.ended(task_events.address(), call.id, call.state.value)
    complete_rescue(rescued, woken, publish_woken)
