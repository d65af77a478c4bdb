"""Works out a call's position in its canvas, which is kept when the call's arguments are erased.

Sekali gives each canvas an id of its own. Celery's root id won't do, because each member of a
leading group is its own root.
"""

import re
from collections import Counter
from collections.abc import Mapping
from contextlib import AbstractContextManager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from operations.celery.calls import running, signatures
from operations.celery.calls.message import request_id_of
from operations.formats.celery_kinds import FOLLOW_UP_KEY
from operations.formats.stored_call import StoredCall
from operations.store.database import fetch_one
from operations.store.ended.task_results import ids_of
from sekali.tenants import IS_IN_REACH
lazy from operations.running.attempts.claim import Claim

#: Tells whether a call must not run because its parent was cancelled or its canvas was stopped. The
#: call's own row is excluded, because a replacement has the task id of its parent. A chord's body
#: is stopped if any part was cancelled. An errback still runs after a cancellation, and may start
#: before the failure of its parent is stored.
_IS_STOPPED = f"""
SELECT canvas ? 'stopped' OR %(is_next)s AND CASE
    WHEN canvas ? 'part_of' AND (
        SELECT canvas ? 'body_of' FROM operations_operation WHERE id = %(own)s
    ) THEN EXISTS (
        SELECT FROM operations_operation
        WHERE canvas IS NOT NULL AND canvas ->> 'group' = parent.canvas ->> 'group'
          AND cancel_requested
    ) WHEN state IN ('dead', 'failed') OR state <> 'done' AND jsonb_path_exists(
        payload, '$.celery.errbacks.**.task ? (@ == $it)', jsonb_build_object('it', %(task)s::text)
    ) THEN false ELSE cancel_requested END AS is_stopped
FROM operations_operation AS parent
WHERE (id = %(id)s OR request_id = %(request_id)s AND request_id <> '')
  AND payload #>> '{{celery,id}}' = %(task_id)s AND id <> %(own)s AND {IS_IN_REACH}
ORDER BY seq DESC LIMIT 1
"""  # noqa: S608


@dataclass
class Origin:
    """A sender of calls other than a running task: a chord, the dispatcher or beat."""

    canvas: str | None
    #: A UUID with which the idempotency keys of the calls begin. A process that takes over from a
    #: lost one uses the same UUID, so no call is stored twice.
    keys: str
    #: The id of the chord whose body is being sent.
    chord: str | None = None
    #: The task ids in a chord's unsent body. Set only while Celery reports that chord's failure.
    unsent: frozenset[str] = frozenset()
    #: Whether calls raise ``DatabaseUnavailable`` in an outage, since the sender will make them
    #: again.
    tries_again: bool = False
    #: Whether the calls continue no earlier call, so an operator or load shedding may reject them.
    is_new_work: bool = False
    calls: Counter[str] = field(default_factory=Counter)

    def key_of(self, call: Any) -> str | None:
        """Return the key of the next ``OutgoingCall`` that is made for this sender."""
        self.calls[call.kind.name] += 1
        return f"{self.keys}:{self.calls[call.kind.name]:012x}"

    def entered(self) -> AbstractContextManager[object]:
        return origin.set(self)


origin: ContextVar[Origin | None] = ContextVar("origin_of_calls", default=None)


def place_of(headers: Mapping[str, Any], options: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the value of ``Operation.canvas``, or None for a call that is linked to no other.

    :param options: the options of ``send_task()``
    """
    parent, group, sender = headers.get("parent_id"), headers.get("group"), origin.get()
    root = None if headers.get("root_id") == headers["id"] else headers.get("root_id")
    if not (parent or group or root or options.get("chain") or options.get("link")):
        return None
    mark = signatures.mark_of(options.get("chord"))
    ids = {
        "id": canvas_id(root, options) or headers["id"],
        "parent": parent,
        "group": group,
        "part_of": mark.get("id"),
        "body_of": sender and sender.chord,
    }
    place: dict[str, Any] = {name: request_id_of(str(id)) for name, id in ids.items() if id}
    if mark:
        place["body"] = signatures.name_of(options["chord"])
    if "size" in mark:
        place["size"] = mark["size"]
    if (parent or sender) and place["id"] in map(request_id_of, signatures.last_ids(options)):
        # Mark the call as part of a chain or chord that replaces the canvas's first task. After
        # ``replace()``, the last step has that task's id; see ``store.ended.replacements``.
        place["replaces_root"] = True
    return place


def canvas_id(root: Any, options: Mapping[str, Any]) -> str | None:
    """Return the id of the canvas to which a new call belongs, or None.

    A call inherits the canvas of its sender or of the running task. A new canvas gets an id on
    which all its first calls agree: the root id, or else the id of its last group.
    """
    if (sender := origin.get()) and sender.canvas:
        return sender.canvas
    if run := running.current.get():
        inherited = StoredCall(run.claim.payload).canvas_id
        root = inherited or run.request.get("root_id") or run.request["id"]
    id = root or signatures.last_group(options)
    return request_id_of(str(id)) if id else None


def follows_stopped(claim: Claim, request: Mapping[str, Any]) -> bool:
    """Return whether an operator has cancelled the call before this link, or its whole canvas.

    A call that the cancelled task has made in its own code is stopped only with the whole canvas.
    """
    key, is_in_chain = claim.row.idempotency_key, request.get("chain") is not None
    # A link is usually recognized by the idempotency key that Sekali gives it. A link that is
    # ``unique``, or has a key of its own, has ``is_next`` in its payload instead.
    is_marked = StoredCall(claim.payload).is_next
    if (key or is_in_chain or is_marked) and (parent := str(request.get("parent_id") or "")):
        is_next = is_marked or re.fullmatch(FOLLOW_UP_KEY, key or "")
        parameters = {"own": claim.id, "is_next": bool(is_next), **ids_of(parent, claim.scope)}
        parameters["task"] = StoredCall(claim.payload).task_name
        row = running.query(lambda: fetch_one(_IS_STOPPED, parameters), in_outage=lambda _: None)
        return bool(row and row["is_stopped"])
    return False


def is_unsent_body(task_ids: Any) -> bool:
    """Return whether these task ids belong to the body of a chord whose failure is being reported.

    Celery revokes such a body if it is a group. Workers would then drop the body after a replay has
    repaired the chord.
    """
    sender = origin.get()
    return bool(sender and sender.unsent and sender.unsent.issuperset(task_ids))
