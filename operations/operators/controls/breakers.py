"""What operators see of circuit breakers, and how they close one."""

import re

from django.db import transaction

from operations.definitions import registry
from operations.definitions.hidden import Filter
from operations.dependencies import Dependency, DependencyStatus
from operations.models import Operation
from operations.store.claiming import held_values
from operations.store.controls import audit
from operations.store.controls.audit import Author
from sekali.conf import conf

#: The actions in the audit log.
CLOSE, RELEASE = "breaker.close", "breaker.release"
#: A UUID, or a number that is too short for most phone or account numbers.
_ID = re.compile(r"[0-9]{1,9}|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def is_open(status: DependencyStatus) -> bool:
    return status.state in ("open", "half-open")


def kinds_of(name: str) -> list[str]:
    """Return the tasks and operations that list this dependency."""
    return sorted(kind.name for kind in registry.kinds() if name in kind.dependencies)


def subject_of(name: str) -> str:
    return f"service:{name}"[:200]


def why_unshared(detail: str = "") -> str:
    """Explain a ``SharedStateUnavailable`` to an operator."""
    if not conf.LOCKS_URL:
        return "Sekali has no Redis, so each process has its own circuit breakers."
    return (
        f"The lease server does not respond{detail}. It holds the shared state of the circuit "
        "breakers. Until it responds, each process uses a breaker of its own."
    )


def close(dependency: Dependency, author: Author, reason: str) -> str:
    """Close a breaker if it is open, and return a sentence that says what has happened.

    The audit entry is written first, because no transaction can undo the change in Redis.

    :raises SharedStateUnavailable: the breaker may still be open
    :raises ValueError: the reason is empty
    """
    if dependency._declared_per:
        return f"{dependency.name} has a circuit breaker for each value. Release a value instead."
    name, status = dependency.name, dependency.status()
    if not is_open(status):
        return f"The circuit breaker of {name} is not open. Nothing was changed."
    audit.record(author, CLOSE, subject_of(name), reason=reason, before={"state": status.state})
    dependency.close_breaker()
    return f"Closed the circuit breaker of {name}. Its waiting calls start gradually."


def release(name: str, which: int | str, author: Author, reason: str) -> str:
    """Release a held value, and return a sentence that says what has happened.

    :param which: see ``held_values.release``
    :raises ValueError: the reason is empty, or the value is not held
    """
    with transaction.atomic():
        id = held_values.release(name, which)
        # A pasted value may have a line end. An empty value would mean the whole service.
        if id is None and isinstance(which, str) and (line := which.rstrip("\r\n")):
            id = held_values.release(name, line)
        if id is None:
            raise ValueError(f"{name} does not hold these calls. Nothing was changed.")
        audit.record(author, RELEASE, subject_of(name), reason=reason, before=_identified(name, id))
    return f"Released the held calls of {name}."


def _identified(name: str, hold: int) -> dict[str, object]:
    """Identify a held value for the audit log, from which nothing can be erased.

    A value that is not an id may be personal, so its oldest call stands for it.
    """
    id = held_values.oldest_call(name, hold)
    call = Operation.objects.filter(pk=id).first() if id else None
    if call is None:
        return {"hold": hold}
    value = Filter.of(call).key(call.rate_key or "")
    is_id = registry.get(call.kind).has_per and _ID.fullmatch(value)
    return {"hold": hold, "value": value} if is_id else {"hold": hold, "call": str(call.pk)}
