"""Support for the project's ``celery beat``.

``process`` runs in it and records its calls, to which ``ticks`` gives their keys. ``entries`` reads
those records, and ``missed_ticks`` adds the calls that operators make by hand.
"""

from typing import Any

from operations.celery.caller import left_out
from operations.celery.tasks import durability
lazy from operations.celery.beat import process


def on_beat_init(sender: Any, **_: Any) -> None:
    if sender.app in durability.applications and not left_out.why_without_store(sender.app):
        process.start(sender.scheduler)
