"""Counts the bulk actions that have not ended, and their dead letters."""

from django.db.models import Count, Sum

from operations.formats.choices import ItemState, RunAction, RunState
from operations.models import ReplayRun

OPEN = (RunState.RUNNING, RunState.PAUSED)
_LETTERS = {state.value: Sum(state.value) for state in ItemState}


def count_runs() -> dict[tuple[str, str], int]:
    """Count the unfinished bulk actions by action and state, with 0 for no replay or discard."""
    found = {(action.value, state.value): 0 for action in RunAction for state in OPEN}
    runs = ReplayRun.objects.filter(state__in=OPEN).values_list("action", "state")
    return found | {(action, state): n for action, state, n in runs.annotate(n=Count("pk"))}


def count_letters() -> dict[str, int]:
    """Count the dead letters of unfinished replays and discards, by their state of progress."""
    runs = ReplayRun.objects.filter(state__in=OPEN, action__in=RunAction.values)
    counts = runs.aggregate(**_LETTERS)
    return {state: count or 0 for state, count in counts.items()}
