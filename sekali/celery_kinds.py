"""What the rest of Sekali must know about the kinds of ``operations.celery``."""

from typing import Any

#: Begins their names, which therefore never replace the task itself in a worker's registry.
CELERY_PREFIX = "celery:"
#: The control of a queue is named by this and the queue. No kind has a space in its name.
QUEUE_CONTROL = "queue "
#: The error type of an attempt that called ``retry()`` without having an error.
PLANNED_RETRY = "Retry"
#: SQL for an attempt that called ``retry()`` without an exception, as a task that polls does.
IS_PLANNED_RETRY = (
    f"(outcome = 'retry' AND error_type = '{PLANNED_RETRY}' "
    f"AND starts_with(kind, '{CELERY_PREFIX}'))"
)
#: The members of a payload's ``celery`` that name a call. They outlast a debounce.
IDENTITY = ("id", "correlation_id", "root_id", "parent_id")


def is_task(kind: str) -> bool:
    """Whether a stored name is that of a Celery task. Where there is a ``Kind``, ask its ``task``.

    Rows outlive code, and a process may not have imported a task, so this needs no registry.
    """
    return kind.startswith(CELERY_PREFIX)


def task_name(kind: str) -> str:
    """Return the name that Celery has for a kind. An operation's name stays as it is."""
    return kind.removeprefix(CELERY_PREFIX)


def of_task(name: str) -> str:
    """Return the name of a task's kind, or the same for a pattern of names."""
    return CELERY_PREFIX + name


def problem_with_edit(old: dict[str, Any], new: dict[str, Any]) -> str:
    """Why an operator may not change a task's payload like this; empty if they may.

    Whoever could choose a body or its format could make a worker unpickle anything.
    """
    if not isinstance(new.get("celery"), dict):
        return "celery must be an object."
    own = old.get("celery", {}).get("sekali")
    if new["celery"].get("sekali") != own:
        return "celery.sekali says how the call is published, and cannot be changed."
    if (own or {}).get("opaque") and new.get("args") != old.get("args"):
        return "These arguments are not JSON, and cannot be changed."
    return ""


def is_erased(payload: dict[str, Any]) -> bool:
    """Whether the arguments of an ended call are gone. A whole call has its route."""
    request = payload.get("celery")
    is_left_over = isinstance(request, dict) and "delivery_info" not in request
    return is_left_over and not (payload.get("args") or payload.get("kwargs"))


def is_opaque(payload: dict[str, Any]) -> bool:
    """Whether the body of a call's message is not JSON. Only a worker reads such a body."""
    request = payload.get("celery")
    own = request.get("sekali") if isinstance(request, dict) else None
    return isinstance(own, dict) and bool(own.get("opaque"))


def on_its_own(payload: dict[str, Any]) -> dict[str, Any]:
    """The same call outside its canvas: it has no parent, and no other call follows it."""
    links = ("callbacks", "errbacks", "chain", "chord", "parent_id")

    def unlinked(members: dict[str, Any]) -> dict[str, Any]:
        return {name: value for name, value in members.items() if name not in (*links, "canvas")}

    request = unlinked(payload["celery"]) | {"root_id": payload["celery"].get("id")}
    if own := request.get("sekali"):
        packed = {"packed": unlinked(own["packed"])} if "packed" in own else {}
        request["sekali"] = unlinked(own) | packed
    return payload | {"celery": request}


def as_new_task(payload: dict[str, Any], id: str, *, without: list[str]) -> dict[str, Any]:
    """The same call under another task id, since workers discard one that was revoked.

    :param without: further headers to leave out
    """
    left_out = (*without, "chord", "group", "group_index", "sekali_returned", "sekali_quoted")
    request = {name: value for name, value in payload["celery"].items() if name not in left_out}
    if request.get("root_id") == request.get("id"):
        request["root_id"] = id
    return payload | {"celery": request | {"id": id, "correlation_id": id}}


#: Matches the keys that Sekali itself gives to links, callbacks and the bodies of chords.
FOLLOW_UP_KEY = "[0-9a-f-]{36}:[0-9a-f]{12}"
