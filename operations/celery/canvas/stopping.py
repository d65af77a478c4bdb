"""Cancels what remains of a canvas.

A running task goes on, and then sends its links as always. So its call is marked as ``stopped``,
and each link is cancelled when a worker takes it; see ``canvas_position.follows_stopped()``.
"""

import uuid
from collections.abc import Callable

from django.db import transaction

from operations.store.ended.task_results import ids_of
from operations.store.ending import chords


def stop_some(canvas: str, cancel: Callable[[list[uuid.UUID]], object]) -> int:
    """Pass one batch of the canvas's unfinished calls to ``cancel``, and return its size."""
    with transaction.atomic():
        ids = chords.stop_canvas(canvas, ids_of(canvas))
        cancel(ids)
    return len(ids)
