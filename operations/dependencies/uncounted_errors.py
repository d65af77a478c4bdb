"""Warns when a dependency's calls keep raising errors that its circuit breaker doesn't count.

Such a breaker never opens, and nothing else would show that during an outage.
"""

import threading

from operations.observability import logs

log = logs.get_logger(__name__)

#: The number of such errors in a row that causes the warning.
IN_A_ROW = 10


class UncountedErrors:
    """The latest uncounted errors of one dependency. Each process warns only once."""

    def __init__(self, dependency: str) -> None:
        self._dependency = dependency
        self._lock = threading.Lock()
        self._class_names: list[str] = []
        self._has_warned = False

    def add(self, error: Exception) -> None:
        name = f"{type(error).__module__}.{type(error).__qualname__}".removeprefix("builtins.")
        with self._lock:
            if self._has_warned:
                return
            self._class_names.append(name)
            if len(self._class_names) < IN_A_ROW:
                return
            self._has_warned = True
            names = " or ".join(dict.fromkeys(self._class_names))
        reason = (
            f"{IN_A_ROW} calls in a row raised {names}, which the circuit breaker doesn't count. "
            "List the errors of an outage in Dependency(failures=[...]), and those that report "
            "a normal response in answers=[...]."
        )
        log.warning("errors_not_counted", extra={"dependency": self._dependency, "reason": reason})

    def reset(self) -> None:
        """Forget the series of uncounted errors, because the breaker has counted a call."""
        with self._lock:
            self._class_names.clear()
