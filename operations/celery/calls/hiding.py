"""Which arguments of a call are hidden. Pages, commands, the search and error texts all follow it.

An argument is hidden if its parameter is named like a secret or is declared ``personal``, or if the
caller has masked it with ``argsrepr`` or ``kwargsrepr``.
"""

import ast
from collections.abc import Collection, Sequence
from typing import Any

from operations.celery.calls import arguments
from operations.celery.calls.message import MEMBERS, OWN
from operations.observability import redaction
from operations.observability.redaction import HIDDEN

#: Other headers may repeat the arguments, and the canvas has those of further calls.
_SHOWN = ("id", "task", "retries", "eta", "expires", "group", "root_id", "parent_id", "origin")
#: Characters of a mask that are parsed. A longer one hides all that it stands for.
_LONGEST_MASK = 10_000


def shown(task: Any, personal: Collection[str], payload: dict[str, Any]) -> dict[str, Any]:
    """The payload without its hidden arguments."""
    request, call = arguments.request_of(payload), arguments.read(payload)
    seen: dict[str, Any] = {"args": HIDDEN, "kwargs": HIDDEN}
    # Celery's own tasks, such as that of ``chunks()``, carry other calls in their arguments.
    if call and not (task.name.startswith("celery.") and any(call)):
        seen = _without_hidden(task, personal, request, *call)
    for name in payload.keys() - MEMBERS:  # the copies for templates such as ``resource``
        named = arguments.by_name(task, seen)
        is_hidden = named is None or name in personal
        seen[name] = HIDDEN if is_hidden else (named or {}).get(name, payload[name])
    return seen | {"celery": {name: request[name] for name in _SHOWN if name in request}}


def hide_in_texts(task: Any, claim: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> None:
    """Hide, for the rest of an attempt, the arguments that its payload does not tell.

    A retry may have new ones, and only the worker unpickles any.
    """
    request = arguments.request_of(claim.payload)
    if claim.attempt > 1 or arguments.is_opaque(claim.payload):
        seen = _without_hidden(task, claim.kind.personal, request, args, kwargs)
        redaction.hide_too(redaction.hidden_in({"args": args, "kwargs": kwargs}, seen))


def _without_hidden(
    task: Any,
    personal: Collection[str],
    request: dict[str, Any],
    args: Sequence[Any],
    kwargs: dict[str, Any],
) -> dict[str, Any]:
    names, rest = arguments.positions(task)
    declared = arguments.parameters(task).parameters
    keywords = next((name for name, one in declared.items() if one.kind == one.VAR_KEYWORD), "")

    def seen(name: str, value: Any, mask: dict[Any, Any] | None, place: int | str) -> Any:
        is_masked = mask is not None and not (place in mask and repr(mask[place]) == repr(value))
        is_personal = name in personal if name in declared else keywords in personal
        return HIDDEN if is_masked or is_personal or redaction.is_secret(name, value) else value

    # A required secret seems to be missing if a decorator supplies an argument before it, or if the
    # task has gained a parameter. It may then be any of the positional arguments.
    for name in names[len(args) :]:
        is_missing = name not in kwargs and declared[name].default is declared[name].empty
        if is_missing and (name in personal or redaction.is_secret(name, HIDDEN)):
            names = ("secret",) * len(args)
    # If the task has lost a parameter, nothing says whether its argument is a secret.
    further = rest[1:] if rest[1:] in declared else "secret"
    names += (further,) * (len(args) - len(names))
    of_args, of_kwargs = _mask(request, "argsrepr"), _mask(request, "kwargsrepr")
    return {
        "args": [seen(names[place], value, of_args, place) for place, value in enumerate(args)],
        "kwargs": {name: seen(name, value, of_kwargs, name) for name, value in kwargs.items()},
    }


def _mask(request: dict[str, Any], header: str) -> dict[Any, Any] | None:
    """The values that the caller's own repr shows, by position or name; None if there is none."""
    if header in request.get(OWN, {}).get("packed", ()):
        return {}
    if (text := request.get(header)) is None:
        return None
    try:
        values = ast.literal_eval(str(text)[:_LONGEST_MASK])
    except (SyntaxError, ValueError, TypeError, MemoryError, RecursionError):
        return {}
    if isinstance(values, list | tuple):
        return dict(enumerate(values))
    return values if isinstance(values, dict) else {}
