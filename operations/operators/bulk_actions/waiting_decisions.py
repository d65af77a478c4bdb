"""Finds the replay or discard that is yet to act on a dead letter, and so excludes any other."""

from collections.abc import Collection
from contextlib import suppress

from operations.formats.choices import ItemState, RunAction
from operations.models import ReplayRun
from operations.operators.bulk_actions import stored
from operations.operators.bulk_actions.filter_fields import InvalidFilter
from operations.operators.bulk_actions.unfinished_runs import OPEN


def find(letters: Collection[int]) -> dict[int, ReplayRun]:
    """Return the decision that waits for each of these dead letters, if there is one.

    Of several, the earliest counts. But a decision on a single dead letter comes before any bulk
    action, which can only have taken that dead letter later.
    """
    runs = ReplayRun.objects.filter(action__in=RunAction.values, state__in=OPEN)
    found: dict[int, ReplayRun] = {}
    for run in sorted(runs, key=lambda each: (not stored.only_letter(each), each.pk)):
        items = run.items.filter(letter__in=letters, state=ItemState.WAITING)
        ids = list(items.values_list("letter", flat=True))
        with suppress(InvalidFilter):  # such a bulk action has paused, and collects nothing
            ids += stored.uncollected(run).filter(pk__in=letters).values_list("pk", flat=True)
        found = dict.fromkeys(ids, run) | found
    return found


def obstacle(run: ReplayRun) -> str:
    return f"An earlier {run.action} (number {run.pk}) is waiting. Withdraw that first."
