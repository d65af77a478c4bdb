"""The words of ``manage.py sekali``, and the commands for which they stand."""

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from django.apps import apps
from django.core.management import find_commands, get_commands, load_command_class


def _same(command: str, verbs: str) -> dict[str, str]:
    return {verb: command + verb for verb in verbs.split()}


#: The command and action that implement each verb. The nouns are the names of the admin's pages.
NOUNS = {
    "calls": {
        "list": "sekali_tasks waiting",
        "show": "operation",
        **_same("operation --", "cancel terminate run-now run-again signal"),
        "bulk-cancel": "sekali_tasks cancel",
        "bulk-run-again": "sekali_tasks run-again",
        **_same("sekali_tasks ", "find adopt hand-back"),
    },
    "tasks": {
        **_same("kinds ", "list pause resume limit accept refuse"),
        "describe": "sekali_tasks",
        "run": "sekali_tasks run",
    },
    "dead-letters": _same("dead_letters ", "causes list show replay discard edit settle"),
    "bulk-actions": _same("replay_runs ", "list show pause resume rate cancel"),
    "services": {"list": "dependencies", **_same("dependencies ", "close release")},
    "requests": _same("sekali_requests ", "find unknown free checked"),
}
#: The admin's words for some options. Only verbs have such flags, because under a command's own
#: name they would make abbreviations such as ``--t`` ambiguous.
WORDS = {"kind": "task", "group": "cause", "dependency": "service", "scope": "tenant"}


def is_verb(options: Mapping[str, Any]) -> bool:
    """Return whether a command was started as ``sekali NOUN VERB``, and not by its own name."""
    return "sekali_verb" in options


def word_for(name: str, options: Mapping[str, Any]) -> str:
    """Return an option's name in the spelling with which the command was started."""
    return WORDS.get(name, name) if is_verb(options) else name


def own_commands() -> dict[str, str]:
    """Return the app of each of Sekali's commands, by the command's name."""
    return {
        name: app.name
        for app in apps.get_app_configs()
        if app.name in ("operations", "locks")
        for name in find_commands(str(Path(app.path, "management")))
        if name != "sekali"
    }


def load(name: str) -> Any:
    """Return Sekali's command, or the project's subclass that ``manage.py NAME`` would run."""
    own, app = load_command_class(own_commands()[name], name), get_commands()[name]
    try:
        chosen = load_command_class(app, name)
    except Exception as error:
        # An unrelated command must not break Sekali's. But without a subclass, these two would
        # report success for only a part of a user's data.
        if name in ("erase_user", "export_user"):
            raise
        sys.stderr.write(f"Warning: the command {name} of {app} is ignored: {error!r}\n")
        return own
    return chosen if isinstance(chosen, type(own)) else own
