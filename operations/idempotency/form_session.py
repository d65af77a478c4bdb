"""Finds what a form's view has changed in the session, and makes those changes for its repeat.

A browser drops the first response with its session cookie, and a process that dies after the commit
has saved nothing. So the repeat can't rely on the first click's session.
"""

import base64
import copy
from typing import Any

from django.conf import settings
from django.contrib import auth
from django.contrib.sessions.backends.base import SessionBase
from django.http import HttpRequest

from operations.idempotency import form_messages

_MISSING = object()


class SessionWatch:
    """Make it before a class's ``dispatch()``, in which a wizard already changes the session."""

    def __init__(self, request: HttpRequest) -> None:
        self._request, self._session = request, _session_of(request)
        session = self._session
        self._values = {} if session is None else copy.deepcopy(dict(session.items()))
        # Loading the session has dropped the key of one that has expired.
        self._key = None if session is None else session.session_key
        self._was_modified = session is not None and session.modified

    @property
    def has_new_key(self) -> bool:
        """A session in a cookie may keep its key until it is saved, so the user is compared too."""
        session = _session_of(self._request)
        if session is None or session is not self._session:
            return session is not self._session
        has_new_user = session.get(auth.SESSION_KEY) != self._values.get(auth.SESSION_KEY)
        return bool(has_new_user or session.session_key != self._key)

    @property
    def will_be_saved(self) -> bool:
        """Whether Django's middleware is going to save the whole session, after the view."""
        if self._session is None:
            return False
        is_needed = self._session.modified or form_messages.go_into_session(self._request)
        return bool(is_needed or settings.SESSION_SAVE_EVERY_REQUEST)

    def changes(self) -> str | None:
        """Return the old and the new values of what the view has changed, for :meth:`restore`.

        After a login there are none, because they would log in whoever knows the old key.
        """
        if self._session is None or not self.will_be_saved or self.has_new_key:
            return None
        old, new = self._values, dict(self._session.items())
        names = [name for name in old | new if old.get(name, _MISSING) != new.get(name, _MISSING)]
        if not names:
            return None
        both = [{name: values[name] for name in names if name in values} for values in (old, new)]
        return base64.b64encode(self._session.serializer().dumps(both)).decode()

    def restore(self, changes: str | None = None) -> None:
        """Prepare the session of a click that has not run the view.

        It starts from what is saved now, because the first click may have saved it meanwhile, and
        ``dispatch()`` may have changed it. A value that is no longer the old one is left alone.
        """
        session = self._session
        if session is None or self.has_new_key:
            return
        values = session.load() if session.session_key else {}
        if self._was_modified:  # by code around the view, whose changes Django would have saved
            values |= self._values
        if changes:
            old, new = session.serializer().loads(base64.b64decode(changes))
            for name in old | new:
                if values.get(name, _MISSING) == old.get(name, _MISSING):
                    values.pop(name, None)
                    values |= {name: new[name]} if name in new else {}
        session.clear()
        session.update(values)
        # Also if the first click has saved the changes, the cookie may need their expiry.
        session.modified = self._was_modified or bool(changes)


def _session_of(request: HttpRequest) -> Any:
    """A test may give its request a dictionary or a mock instead, which nothing saves."""
    session = getattr(request, "session", None)
    return session if isinstance(session, SessionBase) else None
