"""Starting a replay run, and reading how far it is."""

from typing import Any

from operations.formats.choices import RunAction
from operations.models import (
    ReplayRun,
)
from operations.operators.bulk_actions import runs
from operations.operators.bulk_actions.letter_filter import LetterFilter
from operations.operators.bulk_actions.runs import Pace
from tests.lab.accepting import operator

FAST = Pace(canary=0, rate=1_000, failure_limit=1)


def start(
    letters: LetterFilter | None = None, action: RunAction = RunAction.REPLAY, **options: Any
) -> ReplayRun:
    options.setdefault("pace", FAST)
    run, _ = runs.start(action, letters or LetterFilter(), operator(), "a test", **options)
    return run


def counts(run: ReplayRun) -> tuple[int, int, int, int, int]:
    run.refresh_from_db()
    return run.waiting, run.in_progress, run.succeeded, run.failed, run.skipped


def notes(run: ReplayRun) -> list[str]:
    return [item.note for item in run.items.filter(state="skipped").order_by("letter")]
