"""Support for the project's ``celery beat``.

``process`` runs in it and records its calls, to which ``ticks`` gives their keys. ``entries`` reads
those records, and ``missed_ticks`` adds the calls that operators make by hand.
"""

from typing import Any

from django.utils.module_loading import import_string

from operations.celery.caller import left_out
from operations.celery.tasks import durability


def on_beat_init(sender: Any, **_: Any) -> None:
    if sender.app in durability.applications and not left_out.why_without_store(sender.app):
        # Import the module only now: it needs Django's models, and make_durable() may run before
        # they are loaded.
        import_string("operations.celery.beat.process.start")(sender.scheduler)
