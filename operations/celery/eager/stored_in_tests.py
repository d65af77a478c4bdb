"""Lets one test store its Celery calls, although the suite's settings prevent that."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from unittest import mock

from operations.celery.caller import left_out
from operations.celery.tasks import durability, mistakes
from sekali.current_test import STORE_IN_TESTS


@contextmanager
def storing() -> Iterator[None]:
    with ExitStack() as stack:
        stack.enter_context(mock.patch.object(left_out, "accepts_memory_broker", True))
        for app in list(durability.applications):
            if app.conf.task_always_eager:
                names = ["task_always_eager"]
                if app.namespace:  # this spelling of the setting takes precedence
                    prefixed = f"{app.namespace.rstrip('_')}_task_always_eager"
                    names += [prefixed.upper(), prefixed.lower()]
                stack.enter_context(mock.patch.dict(app.conf.changes, dict.fromkeys(names, False)))
        yield


def warn_unless_stored() -> None:
    """Warn if the reason why ``drain()`` has run nothing may be that calls are not stored."""
    if cause := mistakes.missing_application():
        left_out.warn("calls_not_stored", f"drain() has run nothing. {cause.msg} {cause.hint}")
        return
    for app in list(durability.applications):
        if why := left_out.why_not_stored(app):
            text = f"drain() has run nothing. Celery calls are not stored, since {why}."
            left_out.warn("calls_not_stored", f"{text} {STORE_IN_TESTS}")
            return
