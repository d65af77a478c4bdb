"""Numbers about the replay runs that have not ended."""

from django.db.models import Count, Sum

from operations.choices import ItemState, RunAction, RunState
from operations.models import ReplayRun

OPEN = (RunState.RUNNING, RunState.PAUSED)
_LETTERS = {state.value: Sum(state.value) for state in ItemState}


def count_runs() -> dict[tuple[str, str], int]:
    """The number of runs by action and state. Each pair is there, also with none."""
    found = {(action.value, state.value): 0 for action in RunAction for state in OPEN}
    runs = ReplayRun.objects.filter(state__in=OPEN).values_list("action", "state")
    return found | {(action, state): n for action, state, n in runs.annotate(n=Count("pk"))}


def count_letters() -> dict[str, int]:
    """The dead letters of these runs, by how far they are."""
    runs = ReplayRun.objects.filter(state__in=OPEN, action__in=RunAction.values)
    counts = runs.aggregate(**_LETTERS)
    return {state: count or 0 for state, count in counts.items()}
