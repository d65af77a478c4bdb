"""Formats tracebacks that start at the user's code, without the worker's own outer frames."""

import sys
import traceback
from types import TracebackType

from operations.observability.redaction import redact

#: The most characters of one part of a traceback, and the most parts. A part is a frame or a
#: message.
_LONGEST_PART, _MOST_PARTS = 4_000, 1_000
#: The packages whose frames are skipped at the start of a traceback.
_PLATFORM = sys.stdlib_module_names | {
    *("operations", "locks", "sekali"),
    *("asgiref", "celery", "django", "django_tasks", "psycopg", "pydantic", "rest_framework"),
}


def from_users_frame(
    error: BaseException,
) -> tuple[type[BaseException], BaseException, TracebackType | None]:
    """Return ``exc_info`` for the error, with a traceback that starts at the user's code.

    A traceback without any frame of the user's code stays whole.
    """
    trace = error.__traceback__
    while trace and trace.tb_frame.f_globals.get("__name__", "").partition(".")[0] in _PLATFORM:
        trace = trace.tb_next
    return type(error), error, trace or error.__traceback__


def formatted(error: BaseException, trace: TracebackType | None = None) -> str:
    """Return the traceback as text without secrets.

    A long message is cut, so that it doesn't push the frames out of a stored traceback.

    :param trace: where to start; by default at the user's code
    """
    parts = traceback.format_exception(type(error), error, trace or from_users_frame(error)[2])
    # Cut out the middle if there are too many parts. Each line of an exception's notes is one.
    if len(parts) > _MOST_PARTS:
        parts[_MOST_PARTS // 2 : -_MOST_PARTS // 2] = ["[cut]\n"]
    return redact("".join(map(_shortened, parts)))


def _shortened(part: str) -> str:
    return part if len(part) <= _LONGEST_PART else redact(part, _LONGEST_PART).rstrip("\n") + "\n"
