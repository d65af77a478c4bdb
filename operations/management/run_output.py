"""How commands print bulk actions (``ReplayRun``), and wait for them to end."""

import json
import sys
import time
from typing import Any

from django.core.management.base import BaseCommand, CommandError, OutputWrapper
from django.template.defaultfilters import pluralize
from tqdm import tqdm

from operations.formats.choices import RunState
from operations.models import ReplayRun
from operations.operators.bulk_actions import stored
from operations.operators.bulk_actions.actions import ACTIONS
from operations.operators.bulk_actions.progress import advance_run, shortfall
from operations.operators.bulk_actions.representation import RunDetails, RunRepresentation
from operations.operators.bulk_actions.run_results import not_succeeded
from operations.operators.bulk_actions.runs import takes_later_letters
from sekali.one_line import one_line

#: The exit code after ``--wait`` if the bulk action is not done, or some of its calls have failed.
INCOMPLETE = 3
#: Seconds between two polls of a bulk action.
INTERVAL = 0.5
#: Seconds between two steps when the command advances a bulk action itself. Other processes can
#: change the bulk action only between steps.
HELPING_INTERVAL = 0.02
#: Seconds without progress after which the command asks whether a dispatcher is running.
STALLED = 15


def write_runs(out: OutputWrapper, runs: list[ReplayRun], *, as_json: bool) -> None:
    """Write bulk actions, each in one line, or all as a JSON array."""
    if as_json:
        out.write(json.dumps([_as_json(RunRepresentation, run) for run in runs]))
        return
    for run in runs:
        why = f" ({run.pause_reason})" if run.pause_reason else ""
        found = stored.uncollected(run).count()
        action = ACTIONS[run.action]
        what = action.unit + pluralize(run.total + found)
        what += " so far" if action.unit == "call" and not run.collected else ""
        rare = {"refused": run.refused, "postponed": run.postponed}
        others = "".join(f", {count} {state}" for state, count in rare.items() if count)
        out.write(
            f"{run.pk}\t{run.action}\t{run.state}{one_line(why)}\t{run.total + found} {what}: "
            f"{run.waiting + found} waiting, {run.in_progress} in progress, "
            f"{run.succeeded} {action.succeeded}, {run.failed} {action.failed}, "
            f"{run.skipped} skipped{others}\t{one_line(run.author_name)}"
        )


def _as_json(representation: type[RunRepresentation], run: ReplayRun) -> dict[str, Any]:
    return {**representation(run).data, "filter": run.selection or run.filter}


def write_run(out: OutputWrapper, run: ReplayRun, *, as_json: bool) -> None:
    """Write one bulk action and why items have not succeeded, as text or as a JSON array."""
    if as_json:
        out.write(json.dumps([_as_json(RunDetails, run)]))
        return
    write_runs(out, [run], as_json=False)
    if why := shortfall(run):
        out.write(f"\t{why}")
    for result in not_succeeded(run):
        why = one_line(result.why.replace("\n", " "))
        label = ACTIONS[run.action].label(result.state)
        out.write(f"\t{result.number} {label}, e.g. {result.example}: {why}")


def report_equal_run(command: BaseCommand, run: ReplayRun, limit: int | None = None) -> None:
    """Say that an identical bulk action exists, so that the command has not started one.

    :raises CommandError: an operator has paused that bulk action, so the work would not be done
    """
    if stored.is_paused_by_person(run):
        raise CommandError(
            f"Nothing was started, because the identical run {run.pk} is paused. "
            f"{one_line(run.pause_reason)} Cancel it, or: "
            f"manage.py sekali bulk-actions resume {run.pk}"
        )
    taken = "only what matched at that time"
    if takes_later_letters(run, limit):
        taken = "the letters that have died since then too, at its own pace"
    command.stderr.write(f"An identical run has already been started. It takes {taken}.")


def report_start(command: BaseCommand, run: ReplayRun, options: dict[str, Any]) -> None:
    """Write the bulk action that a command has started. With ``--wait``, first wait for its end."""
    if options["wait"]:
        wait_for_end(run)
    write_run(command.stdout, run, as_json=options["json"])
    if not options["json"] and (call := stored.only_call(run)):
        command.stderr.write(f"See the call: manage.py sekali calls show {call}", str)
    if options["wait"]:
        exit_unless_complete(run)
    elif not options["json"]:
        command.stderr.write(
            f"Follow it with: manage.py sekali bulk-actions show {run.pk} --wait", str
        )


def wait_for_end(run: ReplayRun, *, helping: bool = False) -> ReplayRun:
    """Wait until a bulk action is done, cancelled or paused. Warn if it makes no progress.

    :param helping: also advance the bulk action in this process
    """
    step, since = run.advanced_at, time.monotonic()
    has_told = False
    total = run.total + stored.uncollected(run).count()
    action = ACTIONS[run.action]
    # With disable=None, tqdm shows the progress bar only on a terminal.
    with tqdm(desc=str(run), total=total, unit=action.unit, disable=None) as bar:
        while run.state == RunState.RUNNING:
            if helping:
                advance_run(run.pk, run.action)
            time.sleep(HELPING_INTERVAL if helping else INTERVAL)
            run.refresh_from_db()
            bar.total = max(run.total, 0 if run.collected else total)
            bar.n = run.total - run.waiting - run.in_progress
            bar.set_postfix({action.failed: run.failed, "skipped": run.skipped})
            if not has_told and (why := shortfall(run)):
                bar.write(why, sys.stderr)
                has_told = True
            if run.advanced_at != step:
                step, since = run.advanced_at, time.monotonic()
            elif time.monotonic() - since > STALLED:
                bar.write(f"No dispatcher is processing run {run.pk}. Is one running?", sys.stderr)
                since = time.monotonic()
    return run


def exit_unless_complete(run: ReplayRun) -> None:
    """Exit with :data:`INCOMPLETE` unless the bulk action is done without failures."""
    if run.state != RunState.DONE or run.failed:
        sys.exit(INCOMPLETE)
