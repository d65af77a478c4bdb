"""Tracebacks that start at the user's code, without the frames that lead a worker there."""

import sys
import traceback
from types import TracebackType

from operations.observability.redaction import redact

#: A part is a frame or a message.
_LONGEST_PART, _MOST_PARTS = 4_000, 1_000
#: Packages whose frames may come before a handler's.
_PLATFORM = sys.stdlib_module_names | {
    *("operations", "locks", "sekali"),
    *("asgiref", "celery", "django", "django_tasks", "psycopg", "pydantic", "rest_framework"),
}


def from_users_frame(
    error: BaseException,
) -> tuple[type[BaseException], BaseException, TracebackType | None]:
    """The error as ``exc_info``. A traceback without a frame of the user's code stays whole."""
    trace = error.__traceback__
    while trace and trace.tb_frame.f_globals.get("__name__", "").partition(".")[0] in _PLATFORM:
        trace = trace.tb_next
    return type(error), error, trace or error.__traceback__


def formatted(error: BaseException, trace: TracebackType | None = None) -> str:
    """The traceback without secrets. A long message is cut, so that it displaces no frame.

    :param trace: where to start; by default at the user's code
    """
    parts = traceback.format_exception(type(error), error, trace or from_users_frame(error)[2])
    # A note comes in one part for each of its lines.
    if len(parts) > _MOST_PARTS:
        parts[_MOST_PARTS // 2 : -_MOST_PARTS // 2] = ["[cut]\n"]
    return redact("".join(map(_shortened, parts)))


def _shortened(part: str) -> str:
    return part if len(part) <= _LONGEST_PART else redact(part, _LONGEST_PART).rstrip("\n") + "\n"
