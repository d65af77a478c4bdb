"""How commands preview and start a bulk action on dead letters."""

import json
from typing import Any

from django.core.management.base import BaseCommand
from django.template.defaultfilters import pluralize

from operations.celery.canvas import status_text
from operations.definitions import Payload
from operations.formats.celery_kinds import readable
from operations.formats.choices import RunAction
from operations.management.author import author_of
from operations.management.run_output import report_equal_run, report_start
from operations.management.selecting import notes, tenants, write_remarks
from operations.operators.bulk_actions import runs
from operations.operators.bulk_actions.letter_filter import LetterFilter
from operations.operators.bulk_actions.run_preview import OF_LETTERS, preview
from operations.operators.bulk_actions.runs import Pace
from operations.operators.dead_letters import finished
from sekali.one_line import one_line


def write_preview(
    command: BaseCommand, action: RunAction, letters: LetterFilter, options: dict[str, Any]
) -> None:
    found = preview(action, letters, force=options.get("force", False))
    if options["json"]:
        command.stdout.write(json.dumps(found.as_json(OF_LETTERS)))
        return
    least = "at least " if found.more else ""
    kinds = ", ".join(f"{least}{count} {readable(kind)}" for kind, count in found.kinds.items())
    command.stdout.write(one_line(f"{found.total} match: {kinds or 'none'}"))
    command.stdout.writelines(f"{line}\n" for line in tenants(found.scopes))
    owners = ", ".join(f"{name} ({count})" for name, count in found.largest_owners.items())
    if found.examined < found.count:
        command.stdout.write(f"{found.examined} were sampled:")
    if found.owners:
        own = pluralize(found.owners, "user owns,users own")
        command.stdout.write(one_line(f"{found.owners} {own} them: {owners}"))
    if found.with_effects or not found.unknown_effects:
        command.stdout.write(
            f"{found.with_effects} ha{pluralize(found.with_effects, 's,ve')} had effects"
        )
    if found.warned_effects:
        are = pluralize(found.warned_effects, "is,are")
        command.stdout.write(f"{found.warned_effects} {are} not atomic, and may have had effects")
    expected = status_text.after_replay(letters.letters()) if action == RunAction.REPLAY else ()
    for sentence in (*found.warnings, *expected):
        command.stdout.write(one_line(sentence))
    for line in notes(found):
        command.stdout.write(line)


def start(
    command: BaseCommand,
    action: RunAction,
    letters: LetterFilter,
    options: dict[str, Any],
    pace: Pace,
    payload: Payload | None = None,
) -> None:
    write_remarks(command, letters.remarks())
    if action == RunAction.REPLAY:
        _, warnings = finished.before_replay(letters.letters())
        write_remarks(command, [*warnings, *status_text.after_replay(letters.letters())])
    elif action == RunAction.DISCARD:
        write_remarks(command, finished.before_discard(letters.letters()))
    run, is_new = runs.start(
        action,
        letters,
        author_of(options["by"]),
        options["reason"],
        pace=pace,
        force=options.get("force", False),
        payload=payload,
    )
    if not is_new:
        report_equal_run(command, run, letters.at_most)
    elif not letters.letters().exists():
        command.stderr.write("Warning: no open dead letters match, so this run will do nothing.")
    report_start(command, run, options)
