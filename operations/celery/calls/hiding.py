"""What a viewer without access to personal data sees of a call."""

import inspect
from collections.abc import Callable
from typing import Any

from operations.celery.calls import codec
from operations.celery.calls.message import OWN
from operations.observability.redaction import HIDDEN, redact_value

#: Other headers may repeat the arguments, and the canvas has those of further calls.
_SHOWN = ("id", "task", "retries", "eta", "expires", "group", "root_id", "parent_id", "origin")


def shown(
    task: Any, parameters: Callable[[Any], inspect.Signature], payload: dict[str, Any]
) -> dict[str, Any]:
    """Hide each argument whose parameter is named like a secret."""
    request = payload.get("celery")
    request = request if isinstance(request, dict) else {}
    args, kwargs = (codec.unpacked(payload.get(name)) for name in ("args", "kwargs"))
    # Celery's own tasks, such as that of ``chunks()``, carry other calls in their arguments.
    is_opaque = request.get(OWN, {}).get("opaque") or task.name.startswith("celery.")
    if is_opaque or not (isinstance(args, list) and isinstance(kwargs, dict)):
        args = kwargs = HIDDEN
    else:
        names = [
            name
            for name, parameter in parameters(task).parameters.items()
            if parameter.kind <= parameter.VAR_POSITIONAL
        ]
        # The last name may stand for all further arguments.
        names += (names[-1:] or ["args"]) * (len(args) - len(names))
        args = [redact_value({name: value})[name] for name, value in zip(names, args, strict=False)]
    headers = {name: request[name] for name in _SHOWN if name in request}
    return payload | {"args": args, "kwargs": kwargs, "celery": headers}
