"""Handles a message that leads to no attempt."""

import uuid
from contextlib import suppress

from operations.definitions import Kind
from operations.running.attempts import reports
from operations.running.attempts.endings import DeliveryOutcome
from operations.running.attempts.release import publish_woken
from operations.store.claiming import claims
from operations.store.database import RowLocked, patiently
from operations.store.ended import reading
from operations.store.ending import deferral
from operations.store.waiting import dropped_messages


def park(id: uuid.UUID, kind: Kind) -> DeliveryOutcome:
    """Handle a message whose call could not be claimed.

    A pending call that is due waits in the table, and is sent again when it can start. Any
    other message is dropped.
    """
    try:
        if kind.unique:
            patiently(lambda: claims.note_locked([id]))
        woken = patiently(lambda: deferral.set_aside(id, kind.name))
    except RowLocked:
        woken = []  # the call stays marked as sent, so the dispatcher recovers it later
        if kind.unique:
            with suppress(RowLocked):
                patiently(lambda: dropped_messages.note(id))
    if woken is not None:
        publish_woken(woken)
        outcome = DeliveryOutcome.BUSY
    elif patiently(lambda: reading.exists(id, kind.name)):
        outcome = DeliveryOutcome.DUPLICATE
    else:
        outcome = DeliveryOutcome.UNKNOWN
    return reports.without_attempt(id, kind.name, outcome)
