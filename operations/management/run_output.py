"""How commands show replay runs, and wait for them."""

import json
import sys
import time

from django.core.management.base import OutputWrapper
from tqdm import tqdm

from operations.choices import RunState
from operations.dead_letters.representation import RunDetails, RunRepresentation
from operations.dead_letters.run_progress import uncollected
from operations.dead_letters.run_results import not_succeeded
from operations.models import ReplayRun
from sekali.one_line import one_line

#: Exit code of a command that has waited: the run is not done, or some operations are dead again.
INCOMPLETE = 3
#: Seconds between two looks at a run.
INTERVAL = 0.5
#: Seconds without a step after which the command says that no dispatcher works on the run.
STALLED = 15


def write_runs(out: OutputWrapper, runs: list[ReplayRun], *, as_json: bool) -> None:
    """Write runs, each in one line, or all as a JSON array."""
    if as_json:
        out.write(json.dumps(RunRepresentation(runs, many=True).data))
        return
    for run in runs:
        why = f" ({run.pause_reason})" if run.pause_reason else ""
        found = _uncollected(run)
        out.write(
            f"{run.pk}\t{run.action}\t{run.state}{one_line(why)}\t{run.total + found} letters: "
            f"{run.waiting + found} waiting, {run.in_progress} in progress, "
            f"{run.succeeded} succeeded, {run.failed} dead again, "
            f"{run.skipped} skipped\t{one_line(run.author_name)}"
        )


def _uncollected(run: ReplayRun) -> int:
    """A new run's counters are zero until a dispatcher has collected its letters."""
    return 0 if run.collected or run.finished_at else uncollected(run).count()


def write_run(out: OutputWrapper, run: ReplayRun, *, as_json: bool) -> None:
    """Write one run, and below it why dead letters have not succeeded; or all as a JSON array."""
    if as_json:
        out.write(json.dumps([RunDetails(run).data]))
        return
    write_runs(out, [run], as_json=False)
    for result in not_succeeded(run):
        why = one_line(result.why.replace("\n", " "))
        out.write(f"\t{result.number} {result.state}, e.g. {result.example}: {why}")


def wait_for_end(run: ReplayRun) -> ReplayRun:
    """Wait until a run is done, cancelled or paused. Say so if nobody carries it out."""
    step, since = run.advanced_at, time.monotonic()
    total = run.total + _uncollected(run)
    with tqdm(desc=str(run), total=total, unit="letter", disable=None) as bar:  # terminals only
        while run.state == RunState.RUNNING:
            time.sleep(INTERVAL)
            run.refresh_from_db()
            bar.total = run.total if run.collected else total
            bar.n = run.succeeded + run.failed + run.skipped
            bar.set_postfix(failed=run.failed, skipped=run.skipped)
            if run.advanced_at != step:
                step, since = run.advanced_at, time.monotonic()
            elif time.monotonic() - since > STALLED:
                bar.write(f"No dispatcher is processing run {run.pk}. Is one running?", sys.stderr)
                since = time.monotonic()
    return run


def exit_unless_complete(run: ReplayRun) -> None:
    """Exit with :data:`INCOMPLETE` unless every operation has succeeded or was skipped."""
    if run.state != RunState.DONE or run.failed:
        sys.exit(INCOMPLETE)
