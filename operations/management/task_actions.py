"""The actions of ``manage.py sekali_tasks``: which options each one takes, and its help.

The actions share one parser, because shell scripts and ``call_command()`` rely on what subparsers
would reject, such as an option before the action.
"""

import argparse
from typing import Any, NamedTuple

from operations.management import bulk_actions, finding, running
from operations.management.author import add_author_arguments


class _Help(NamedTuple):
    """What an action does, and the name and meaning of its positional argument."""

    purpose: str
    argument: str = "PATTERN"
    meaning: str = "A task's name, or a pattern such as 'billing.*'."


WITHOUT_ACTION = "List the Celery tasks, which of them are durable, and what differs for each."
_COUNTS = "Without --reason, only count them."
ACTIONS = {
    "waiting": _Help(
        "List the waiting calls of Celery tasks. --state selects one other state, and --operations "
        "the calls of operations."
    ),
    "cancel": _Help(f"Cancel the calls that match. {_COUNTS}"),
    "run-again": _Help(f"Run the ended calls that match again. {_COUNTS}"),
    "run": _Help("Make a new call.", "TASK", "The name of a task or an operation."),
    "find": _Help("Find calls by an argument.", "VALUE", "The argument's whole value."),
    "adopt": _Help(
        "Take over the calls of another deployment.",
        "DEPLOYMENT",
        "Its name. Default: the only stopped deployment that has calls.",
    ),
    "hand-back": _Help(f"Leave delayed calls to Celery. {_COUNTS}"),
}
BULK = ("waiting", "cancel", "run-again")
#: The actions that accept each option. Other actions reject it, since an ignored filter could make
#: them act on the wrong calls.
ONLY_FOR = {
    **dict.fromkeys(bulk_actions.FILTERS, BULK),
    "operations": (*BULK, "find"),
    **dict.fromkeys(("rate", "canary", "failure_limit", "cancelled_by"), ("run-again",)),
    **dict.fromkeys(("set", "owner"), ("run",)),
    "id": ("waiting", "cancel"),
    **dict.fromkeys(("group_by", "results"), ("waiting",)),
    "wait": ("cancel", "run-again"),
}
#: The actions that use each option. Other actions ignore the options that are added here.
USED_BY = {
    **ONLY_FOR,
    "before": ("find",),
    "limit": (*BULK, "find", "hand-back"),
    **dict.fromkeys(("reason", "by"), ("cancel", "run-again", "run", "adopt", "hand-back")),
}


def add_options(parser: argparse.ArgumentParser) -> None:
    bulk_actions.add_arguments(parser)
    running.add_arguments(parser)
    finding.add_arguments(parser)
    parser.add_argument("--json", action="store_true", help="Write JSON.")
    add_author_arguments(parser, reason_required=False)


class _ActionParser(argparse.ArgumentParser):
    """A parser with only one action's options, for printing that action's help."""

    def __init__(self, prog: str, action: str) -> None:
        self.action, text = action, ACTIONS[action]
        super().__init__(
            f"{prog} {action}",
            usage=f"%(prog)s {text.argument} [options]",
            description=text.purpose,
            epilog="Django's usual options work too.",
        )
        self.add_argument(text.argument, help=text.meaning)
        add_options(self)

    def add_argument(self, *names: str, **options: Any) -> argparse.Action:
        added = super().add_argument(*names, **options)
        if self.action not in USED_BY.get(added.dest, ACTIONS):
            added.help = argparse.SUPPRESS
        return added


class ShowHelp(argparse.Action):
    """Prints the help of the action that stands before ``--help``, or else of the command."""

    def __call__(self, parser: Any, namespace: Any, _value: Any, _option: Any = None) -> None:
        (_ActionParser(parser.prog, namespace.action) if namespace.action else parser).print_help()
        parser.exit()
