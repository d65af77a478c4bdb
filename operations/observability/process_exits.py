"""Says how a worker's child has ended, and what usually causes that."""

import re
import signal

_CRASH = "That usually means a crash in a C extension. PYTHONFAULTHANDLER=1 logs where."
_STOPPED = "That usually comes from a deploy or a process manager that signals every process."
_USUAL_CAUSES = {
    "SIGKILL": "The kernel usually sends that when the machine or container is out of memory.",
    "SIGBUS": "That usually means that /dev/shm is full, or that a mapped file was truncated.",
    "SIGXCPU": "The kernel sends that when a process exceeds its limit of CPU time.",
    **dict.fromkeys(("SIGSEGV", "SIGABRT", "SIGILL", "SIGFPE"), _CRASH),
    **dict.fromkeys(("SIGTERM", "SIGQUIT", "SIGINT", "SIGHUP"), _STOPPED),
}


def describe(pid: int | None, code: int | None) -> str:
    """Return a message such as "Child process 7 was killed by signal 9", with the usual cause.

    :param code: the child's exit code, or the negative number of the signal that killed it. None
        gives an empty string
    """
    if code is None:
        return ""
    if code >= 0:
        return (
            f"Child process {pid} exited with code {code}. "
            "That usually means that a task or a library has called exit()."
        )
    killed = f"Child process {pid} was killed by signal {-code}"
    try:
        name = signal.Signals(-code).name
    except ValueError:
        return f"{killed}."
    return f"{killed} ({name}). {_USUAL_CAUSES.get(name, '')}".strip()


def code_in(error: BaseException) -> int | None:
    """Return the exit code in a ``SystemExit``, or in the text of a ``WorkerLostError``.

    A signal gives a negative number. "exitcode 0" gives None, since Celery also writes that when it
    does not know the code.
    """
    if isinstance(error, SystemExit):
        code = error.code if isinstance(error.code, int) else int(error.code is not None)
        return code % 256
    found = re.match(r"Worker exited prematurely: (signal|exitcode) ([1-9]\d*)", str(error))
    if found is None:
        return None
    return -int(found[2]) if found[1] == "signal" else int(found[2])


def stops_process(error: BaseException) -> bool:
    """Return whether ``error`` is the ``SystemExit`` with which a worker stops this process.

    The worker's main process then gives the claim back.
    """
    # Celery's pool turns a signal into sys.exit(number - 256).
    return isinstance(error, SystemExit) and error.code in range(-255, signal.NSIG - 256)
