"""What operators see of circuit breakers, and how they close one."""

from operations.controls import audit
from operations.controls.audit import Author
from operations.dependencies import Dependency, DependencyStatus
from operations.kinds import registry

#: The action in the audit log.
CLOSE = "breaker.close"
UNSHARED = (
    "The lease server does not respond{}. It holds the shared state of the circuit "
    "breakers. Until it responds, each process uses a breaker of its own."
)


def is_open(status: DependencyStatus) -> bool:
    return status.state in ("open", "half-open")


def kinds_of(name: str) -> list[str]:
    """Return the tasks and operations that list this dependency."""
    return sorted(kind.name for kind in registry.kinds() if name in kind.dependencies)


def subject_of(name: str) -> str:
    return f"service:{name}"[:200]


def close(dependency: Dependency, author: Author, reason: str) -> str:
    """Close a breaker if it is open, and return a sentence that says what has happened.

    The audit entry is written first, because no transaction can undo the change in Redis.

    :raises SharedStateUnavailable: the breaker may still be open
    :raises ValueError: the reason is empty
    """
    name, status = dependency.name, dependency.status()
    if not is_open(status):
        return f"The circuit breaker of {name} is not open. Nothing was changed."
    audit.record(author, CLOSE, subject_of(name), reason=reason, before={"state": status.state})
    dependency.close_breaker()
    return f"Closed the circuit breaker of {name}. Its waiting calls start gradually."
