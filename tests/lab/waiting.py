"""Wait for a condition instead of for a length of time."""

import inspect
import os
import sys
import time
from contextlib import suppress

#: A deadline only guards against a hang, so no wait fails sooner than this (seconds).
PATIENCE = float(os.environ.get("TEST_PATIENCE", "120"))


def wait_until(condition, timeout=0.0, message="", *, every=0.02):
    """Call ``condition`` until it returns a true value, and return that value.

    Raises ``AssertionError`` after ``PATIENCE`` seconds, or after ``timeout`` if that is longer.
    The error tells what the calls in the condition returned at the last try.
    """
    timeout = max(timeout, PATIENCE)
    if value := poll(condition, timeout, every=every):
        return value
    value, seen = _observe(condition)
    if not value:
        message = message or "the condition did not come true"
        summary = f"{message} (waited {timeout:g} s, last value: {value!r})"
        raise AssertionError("\n  ".join([summary, *seen]))
    return value


def poll(condition, seconds, *, every=0.02):
    """Call ``condition`` until it is true or ``seconds`` have passed; return its last value."""
    started = time.monotonic()
    while not (value := condition()):
        waited = time.monotonic() - started
        if waited >= seconds:
            break
        # A long wait polls less often, which leaves the CPU to the processes under test.
        time.sleep(min(every + waited / 20, max(every, 0.1)))
    return value


def _observe(condition):
    """Call it. Return its value, and lines about the variables and results that it looked at."""
    if not inspect.isfunction(condition):
        return condition(), [_shown(condition)]
    file, results = condition.__code__.co_filename, []

    def note(frame, event, result):
        name, caller = frame.f_code.co_name, frame.f_back
        if event == "return" and caller.f_code.co_filename == file and name != "__get__":
            results.append((f"line {caller.f_lineno}: {name}", result))

    before = sys.getprofile()
    sys.setprofile(note)
    try:
        value = condition()
    finally:
        sys.setprofile(before)
    lines = [f"{name}() returned {_shown(result)}" for name, result in results[-10:]]
    with suppress(ValueError):  # one of the variables has no value yet
        variables = inspect.getclosurevars(condition).nonlocals
        lines += [f"{name} = {_shown(variable)}" for name, variable in variables.items()]
    return value, lines


def _shown(value):
    """A row with its fields. Of a long text, such as a log, the end matters most."""
    try:
        is_row = hasattr(value, "_state") and hasattr(value, "pk")
        text = repr({k: v for k, v in vars(value).items() if v} if is_row else value)
    except Exception as error:  # noqa: BLE001  (a query set asks the database)
        text = f"<{error!r}>"
    return text if len(text) <= 1500 else f"{text[:500]} ... {text[-1000:]}"
