"""Finds what a form's view has changed in the session, and applies that to a duplicate request.

A browser drops the first response with its session cookie, and a process that dies after the commit
has not saved the session. So the duplicate can't rely on the first click's session.
"""

import base64
import pickle
from contextlib import suppress
from typing import Any

from django.conf import settings
from django.contrib.auth import SESSION_KEY, get_user
from django.contrib.sessions.backends import cache
from django.contrib.sessions.backends.base import SessionBase
from django.http import HttpRequest

from operations.http.idempotency import form_messages


class SessionWatch:
    """Compares the request's session with a copy from before the view.

    Create this object before a class's ``dispatch()``, where a form wizard already changes the
    session.

    :param follows_view: another decorated view has already handled this request's form
    """

    def __init__(self, request: HttpRequest, *, follows_view: bool = False) -> None:
        self._follows_view = follows_view
        self._request, self._session = request, _session_of(request)
        session = self._session
        self._values = {} if session is None else copy_of_values(session)
        self._was_modified = session is not None and session.modified
        self._key, self._user = self._key_and_user()

    def reach_handler(self) -> None:
        """Note the session key and the user, just before a handler such as ``post()`` runs.

        Earlier changes to them don't count, since the code that made them runs for a duplicate too.
        """
        had_user = self._user is not None
        self._key, self._user = self._key_and_user()
        # Django has ended the session, as after a password change, so never restore its values.
        if had_user and self._user is None:
            self._values = {}

    def _key_and_user(self) -> tuple[Any, Any]:
        session = self._session
        return (None, None) if session is None else (session.session_key, session.get(SESSION_KEY))

    @property
    def has_new_key(self) -> bool:
        """Whether the handler has replaced the session, its key or its user, as a login does.

        The user is compared because a session in a cookie may keep its key until it is saved.
        """
        is_replaced = _session_of(self._request) is not self._session
        return is_replaced or self._key_and_user() != (self._key, self._user)

    @property
    def key_for_guest(self) -> str | None:
        """The session key that code before the handler has made for an anonymous visitor, or None.

        A duplicate needs the same key, since rows such as the visitor's cart may refer to it.
        """
        is_new = self._key != self._request.COOKIES.get(settings.SESSION_COOKIE_NAME)
        return self._key if is_new and self._user is None else None

    @property
    def will_be_saved(self) -> bool:
        """Whether Django's middleware is going to save the whole session, after the view."""
        if self._session is None:
            return False
        is_needed = self.has_new_key or self._session.modified
        is_needed = is_needed or form_messages.go_into_session(self._request)
        return bool(is_needed or settings.SESSION_SAVE_EVERY_REQUEST)

    def changes(self) -> str | None:
        """Return the old and the new values of what the view has changed, for :meth:`restore`.

        A new session has none, because they would log in whoever knows the old key.
        """
        if self._session is None or not self.will_be_saved or self.has_new_key:
            return None
        old, new = self._values, dict(self._session.items())
        names = [name for name in old | new if not self._is_same(name, old, new)]
        both = [{name: each[name] for name in names if name in each} for each in (old, new)]
        # Ignore a value that can't be serialized. Django raises for it when it saves the session.
        with suppress(Exception):
            dumps = _serializer_of(self._session).dumps
            return base64.b64encode(dumps(both)).decode() if names else None
        return None

    def save_new(self) -> str | None:
        """Save a session that the handler has started, and return its key for :meth:`take_over`.

        The key is "" after a logout, and None if the session is still the same.
        """
        session = _session_of(self._request)
        if session is None or not self.has_new_key:
            return None
        if not session.is_empty():
            session.save()
        return session.session_key or ""

    def take_over(self, key: str) -> None:
        """Give a click that has not run the view the first click's new session, and its user.

        If the user has logged out meanwhile, the session is empty.
        """
        if (session := self._session) is None:
            return
        session._session_key = key or None
        _replace_values(session, session.load() if key else {})
        if hasattr(self._request, "user"):
            self._request.user = get_user(self._request)

    def _is_same(self, name: str, one: dict[str, Any], other: dict[str, Any]) -> bool:
        """Whether both dictionaries have the same value for the name, or both lack the name.

        Unless ``==`` says that the values are equal, their serialized forms decide. An object
        without ``__eq__`` would otherwise differ from its own copy.
        """
        if name not in one or name not in other:
            return name not in one and name not in other
        with suppress(Exception):  # for example, the result of an array's == has no truth value
            if one[name] is other[name] or one[name] == other[name]:
                return True
        with suppress(Exception):
            dumps = _serializer_of(self._session).dumps
            return bool(dumps(one[name]) == dumps(other[name]))
        return False

    def restore(self, changes: str | None = None, key_for_guest: str | None = None) -> None:
        """Reload the session of a click that has not run the view, and apply ``changes`` to it.

        The reload is needed because the first click may have saved the session meanwhile, and this
        click's ``dispatch()`` may have changed it. A value is changed only if it still equals the
        value from before the first click.
        """
        session = self._session
        if session is None or self.has_new_key:
            return
        is_new = bool(self.key_for_guest)
        if is_new and key_for_guest:
            session._session_key = key_for_guest
        key = session.session_key
        values = session.load() if key else {}
        session.clear()
        if session.session_key != key:  # the user has logged out meanwhile
            return
        if self._was_modified:  # keep what middleware or an outer view has changed
            # After another decorated view, ignore the loaded values, which that view may have
            # deleted.
            values = ({} if self._follows_view else values) | self._values
        old, new = _serializer_of(session).loads(base64.b64decode(changes)) if changes else ({}, {})
        for name in old | new:
            if self._is_same(name, values, old):
                values.pop(name, None)
                values |= {name: new[name]} if name in new else {}
        _replace_values(session, values)
        # Have Django send the session cookie even if the first click has saved the changes, because
        # they may include a new expiry.
        has_other_key = key != self._request.COOKIES.get(settings.SESSION_COOKIE_NAME)
        session.modified = self._was_modified or bool(changes) or bool(key and has_other_key)


def save_started(request: HttpRequest) -> str | None:
    """Save the session that an API request has started, and return its key, unless it logs in."""
    session = _session_of(request)
    if session is None or not session.modified or _has_own_session(request):
        return None
    if session.is_empty() or SESSION_KEY in session:
        return None
    session.save()
    return session.session_key or None


def give_started(request: HttpRequest, key: str) -> None:
    """Give that session to a duplicate without one, unless somebody has logged in to it since."""
    if (session := _session_of(request)) is None or _has_own_session(request):
        return
    started = type(session)(session_key=key)
    if SESSION_KEY not in started and started.session_key:
        started.modified = True
        request.session = started


def _has_own_session(request: HttpRequest) -> bool:
    """Whether the request's session is still the one that its cookie names."""
    request.session.keys()  # loading drops the key of an expired session
    key = request.session.session_key
    return key is not None and key == request.COOKIES.get(settings.SESSION_COOKIE_NAME)


def _replace_values(session: SessionBase, values: dict[str, Any]) -> None:
    session.clear()
    # Not update(): django-user-sessions notes the session's owner only in ``__setitem__``.
    for name, value in values.items():
        session[name] = value


def copy_of_values(session: SessionBase) -> dict[str, Any]:
    """Return a deep copy of the session's values. One that cannot be serialized is not copied."""
    values, serializer = dict(session.items()), _serializer_of(session)
    for name, value in values.items():
        if type(value) is not str:
            with suppress(Exception):
                values[name] = serializer.loads(serializer.dumps({name: value}))[name]
    return values


def _serializer_of(session: Any) -> Any:
    """Return what stores the session's values. A cache pickles them, whatever the settings say."""
    return pickle if isinstance(session, cache.SessionStore) else session.serializer()


def _session_of(request: HttpRequest) -> Any:
    """Return the request's session, or None if it is missing or is a test's dictionary or mock."""
    session = getattr(request, "session", None)
    return session if isinstance(session, SessionBase) else None
