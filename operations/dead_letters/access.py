"""What operators may see and decide. Refused attempts are in the audit log."""

from typing import Any

from django.core.exceptions import PermissionDenied

from operations.choices import BulkAction, RunAction
from operations.controls import audit
from operations.controls.audit import Author
from sekali import hidden_text

VIEW = "operations.view_deadletter"
VIEW_RUNS = "operations.view_replayrun"
#: Personal data: the payload of an operation, the body of a message.
VIEW_SENSITIVE = hidden_text.PERMISSION
REPLAY = "operations.replay_deadletter"
DISCARD = "operations.discard_deadletter"
LOOK_AFTER = "operations.change_lettergroup"
CONTROL = "operations.change_kindcontrol"
CANCEL = "operations.cancel_any_operation"
RUN_AGAIN = "operations.rerun_operation"
#: Making a new call by hand, with any arguments. No group has it by default.
START = "operations.start_operation"

_NEEDED = {
    RunAction.REPLAY.value: REPLAY,
    RunAction.DISCARD.value: DISCARD,
    BulkAction.CANCEL.value: CANCEL,
    BulkAction.RUN_AGAIN.value: RUN_AGAIN,
}


def needed_for(action: str) -> str:
    """The permission that starts and controls the runs of an action."""
    return _NEEDED[action]


def require(user: Any, permission: str, action: str, subject: str) -> Author:
    """Make sure that a user may do something now; return the user as the author of it.

    :param action: as in the audit log, e.g. ``run.start``
    :param subject: what it is about, e.g. ``run:7``
    :raises PermissionDenied: the user may not. The attempt is in the audit log
    """
    author = Author(user.get_username(), user.pk)
    if not user.has_perm(permission):
        reason = f"Refused: the permission {permission} is missing."
        audit.record(author, action, subject[:200], reason=reason)
        raise PermissionDenied(reason)
    return author
