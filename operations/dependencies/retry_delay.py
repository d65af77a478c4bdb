"""How long a service has asked a failed call to wait before its retry."""

from operations.dependencies.calling_attempt import CallingAttempt
from operations.dependencies.client_errors import retry_after_of
from operations.dependencies.dependency import registered
from operations.errors import DependencyError
from operations.formats.retry_after import LONGEST_RETRY
from sekali.error_causes import causes_of


def requested_delay(error: object, attempt: CallingAttempt | None) -> float:
    """Return the seconds of the ``Retry-After`` that came with the error or its cause, or 0.

    A client's error counts if it is listed by a dependency that the attempt declares or has used.
    """
    if isinstance(error, DependencyError) and error.retry_after:
        return error.retry_after
    if not (attempt and isinstance(error, BaseException)):
        return 0
    listed: tuple[type[Exception], ...] = (DependencyError,)
    for dependency in registered(attempt.counted.union(attempt.declared or ())):
        listed += dependency._rules.failures + dependency._rules.answers
    causes = (each for each in causes_of(error) if isinstance(each, listed))
    return max((retry_after_of(each, LONGEST_RETRY) for each in causes), default=0)
