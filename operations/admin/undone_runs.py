"""Recognizes a bulk action that was undone before it started.

Its stored state is ``cancelled``, which on a page would read as if it had cancelled its calls.
"""

from operations.formats.choices import RunState
from operations.models import ReplayRun


def is_undone(run: ReplayRun) -> bool:
    """Return whether the bulk action was cancelled before its start."""
    ended_early = run.finished_at is not None and run.finished_at < run.starts_at
    return run.state == RunState.CANCELLED and ended_early
