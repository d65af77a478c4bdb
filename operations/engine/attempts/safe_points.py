"""Where an exception from outside may interrupt a thread, judged by the thread's stack."""

import dis
from collections.abc import Iterator
from functools import lru_cache
from types import CodeType, FrameType

#: Never interrupt these packages: an exception could leave a lock held that other threads need.
_NEVER_IN = frozenset({"logging", "importlib", "_frozen_importlib"})
#: Code in these packages is interrupted only if the caller passes ``insist=True``. The packages
#: share state between threads, but a handler may also be stuck waiting in them.
_RATHER_NOT_IN = frozenset({"operations", "locks", "sekali", "redis", "contextlib", "asgiref"})
#: The functions of ``threading`` that take or release a lock for their caller.
_LOCKING = frozenset({"acquire", "release", "__enter__", "__exit__"})
#: The methods of models, querysets and related managers that write.
_WRITING = frozenset(
    {
        *("save_base", "delete", "update", "bulk_create", "bulk_update"),
        *("get_or_create", "update_or_create", "add", "remove", "clear", "set"),
    }
)


def _outwards(frame: FrameType | None) -> Iterator[tuple[str, str]]:
    """Yield the module and function name of each frame, starting with the innermost."""
    while frame is not None:
        yield str(frame.f_globals.get("__name__")), frame.f_code.co_name
        frame = frame.f_back


def _packages(frame: FrameType | None) -> list[str]:
    return [module.partition(".")[0] for module, _ in _outwards(frame)]


def manages_connection(frame: FrameType | None) -> bool:
    """Return whether the thread is in database code that must not be interrupted.

    That is code which connects, begins or ends a transaction, or closes a cursor.
    """
    for module, function in _outwards(frame):
        if module == "django.db.backends.base.base":
            if function in ("on_commit", "run_and_clear_commit_hooks"):
                return False  # an ``on_commit`` callback is the project's code
            if function == "connect":
                return True
        elif module in ("django.db.transaction", "psycopg.transaction"):
            return True
        if function == "close" and module.startswith("psycopg."):
            return True
    return False


def orm_write(frame: FrameType | None) -> FrameType | None:
    """Return the frame of the outermost ORM write on the stack, such as ``save()``, or None.

    Any exception inside such a write breaks the transaction.
    """
    found = None
    while frame is not None:
        is_orm = str(frame.f_globals.get("__name__")).startswith("django.db.models.")
        if is_orm and frame.f_code.co_name in _WRITING:
            found = frame
        frame = frame.f_back
    return found


def suits_the_database(frame: FrameType | None, *, insist: bool) -> bool:
    """Return whether an exception at this frame would leave the database connection usable.

    Inside psycopg, return False unless ``insist`` is true, because an exception there leaves the
    server's response unread.
    """
    return not manages_connection(frame) and (insist or "psycopg" not in _packages(frame))


def suits_other_threads(frame: FrameType | None, *, insist: bool) -> bool:
    if frame is None or _takes_lock(frame) or finalizes(frame):
        return False
    stack = _packages(frame)
    return _NEVER_IN.isdisjoint(stack) and (insist or stack[0] not in _RATHER_NOT_IN)


def finalizes(frame: FrameType) -> bool:
    """Return whether the thread is in a finalizer, where Python would ignore an exception."""
    return any(
        function in ("__del__", "_on_unraisable") or module in ("weakref", "_weakrefset")
        for module, function in _outwards(frame)
    )


def _takes_lock(frame: FrameType) -> bool:
    """Return whether the frame seems to be taking or releasing a lock.

    An exception could then arrive after ``acquire()``, but before the ``try`` that releases the
    lock. A lock is written in C and has no frame, so only the current line shows the call. A wrong
    guess only moves the exception by a moment, and never decides whether it comes.
    """
    if frame.f_globals.get("__name__") == "threading":
        return frame.f_code.co_name in _LOCKING
    return frame.f_lineno in _lines_with_acquire(frame.f_code)


@lru_cache(100)
def _lines_with_acquire(code: CodeType) -> set[int | None]:
    found = (each.positions for each in dis.get_instructions(code) if each.argval == "acquire")
    return {position.lineno for position in found if position}


def runs_awaited_function(frame: FrameType | None) -> bool:
    """Whether a thread that waits for a coroutine is running a plain function for it."""
    for module, function in _outwards(frame):
        if module == "asgiref.current_thread_executor":
            return function == "run"
    return False
