"""Calls a listener after each read, write, request and mail of a recipe, and before each call."""

import re
import traceback
from contextlib import contextmanager
from pathlib import Path

import httpx
from celery import Task
from django.conf import settings
from django.core.mail.backends.smtp import EmailBackend
from django.db.backends.utils import CursorWrapper

listeners = []
_APPS = "|".join(settings.RECIPES)
_FILE = re.compile(rf"{re.escape(str(Path.cwd()))}/({_APPS})/")
_TABLE = re.compile(rf'"({_APPS})_')


@contextmanager
def listening(listener):
    """``listener(app, kind)`` may raise or block."""
    listeners.append(listener)
    try:
        yield
    finally:
        listeners.remove(listener)


def _running_app():
    """The outermost recipe on the stack, so that ``queue_mail()`` counts for its caller."""
    files = [frame.f_code.co_filename for frame, _ in traceback.walk_stack(None)]
    return next((found[1] for file in reversed(files) if (found := _FILE.match(file))), None)


def _kind_of_query(sql, *_):
    if not _TABLE.search(str(sql)):
        return None
    return "read" if sql.startswith("SELECT") else "write"


def _announce(kind):
    if kind and listeners and (app := _running_app()):
        listeners[-1](app, kind)


def _delay(task, *args, **kwargs):
    _announce("call")
    return task.apply_async(args, kwargs)


def _watch(owner, name, kind_of):
    method = getattr(owner, name)

    def watched(self, *args, **kwargs):
        result = method(self, *args, **kwargs)
        _announce(kind_of(*args))
        return result

    setattr(owner, name, watched)


Task.delay = _delay
_watch(CursorWrapper, "execute", _kind_of_query)
_watch(httpx.HTTPTransport, "handle_request", lambda _: "request")
_watch(EmailBackend, "send_messages", lambda _: "mail")
