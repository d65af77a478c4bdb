"""The permissions that operators need. A denied action is recorded in the audit log."""

from typing import Any

from django.core.exceptions import PermissionDenied

from operations.formats.choices import BulkAction, RunAction
from operations.store.controls import audit
from operations.store.controls.audit import Author
from sekali import hidden_text

VIEW = "operations.view_deadletter"
VIEW_RUNS = "operations.view_replayrun"
#: The permission to see personal data, such as a call's payload or a message's body.
VIEW_SENSITIVE = hidden_text.PERMISSION
REPLAY = "operations.replay_deadletter"
DISCARD = "operations.discard_deadletter"
LOOK_AFTER = "operations.change_lettergroup"
CONTROL = "operations.change_kindcontrol"
CANCEL = "operations.cancel_any_operation"
RUN_AGAIN = "operations.rerun_operation"
#: The permission to make a new call by hand, with any arguments. No group has it by default.
START = "operations.start_operation"

_NEEDED = {
    RunAction.REPLAY.value: REPLAY,
    RunAction.DISCARD.value: DISCARD,
    BulkAction.CANCEL.value: CANCEL,
    BulkAction.RUN_AGAIN.value: RUN_AGAIN,
}


def needed_for(action: str) -> str:
    """Return the permission that is needed to start or control this type of bulk action."""
    return _NEEDED[action]


def require(user: Any, permission: str, action: str, subject: str) -> Author:
    """Check that a user has a permission, and return the user as an audit :class:`Author`.

    :param action: as in the audit log, e.g. ``run.start``
    :param subject: what the action is about, e.g. ``run:7``
    :raises PermissionDenied: the user lacks the permission. The audit log records this
    """
    author = Author(user.get_username(), user.pk)
    if not user.has_perm(permission):
        reason = f"Refused: the permission {permission} is missing."
        audit.record_refusal(author, action, subject[:200], reason=reason)
        raise PermissionDenied(reason)
    return author
