"""Copies a view's ``django.contrib.messages`` to the second click of a form.

The browser drops the first response, and with it the cookie that holds the messages.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Any

from django.contrib.messages import get_messages
from django.contrib.messages.storage.base import BaseStorage, Message
from django.contrib.messages.storage.session import SessionStorage
from django.http import HttpRequest
from django.utils.safestring import SafeData, SafeString


def queued(request: HttpRequest) -> list[Message]:
    """Return the messages that this request has added, and that its page has not shown."""
    storage = _storage_of(request)
    return [] if storage is None else list(storage._queued_messages)


def added_since(request: HttpRequest, earlier: list[Message]) -> list[dict[str, Any]]:
    """Return the messages that the request has added since ``earlier``, as JSON data."""
    added = (each for each in queued(request) if not any(each is old for old in earlier))
    return [_as_data(each) for each in added]


def _as_data(message: Message) -> dict[str, Any]:
    text, tags = str(message.message), message.extra_tags and str(message.extra_tags)
    return {"level": message.level, "text": text, "tags": tags, "safe": isinstance(text, SafeData)}


def without_texts(messages: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the messages with empty texts and tags, for the column that is not encrypted.

    The admin shows their levels. Django ignores an empty message, so no repeat shows one.
    """
    return [each | {"text": "", "tags": ""} for each in messages]


def were_shown(request: HttpRequest) -> bool:
    storage = _storage_of(request)
    return storage is not None and bool(storage.used)


def use_up(request: HttpRequest) -> None:
    """Mark the waiting messages as read, because the stored response already displays them."""
    list(get_messages(request))


def go_into_session(request: HttpRequest) -> bool:
    storage: Any = _storage_of(request)
    return isinstance(storage, SessionStorage) and (storage.used or storage.added_new)


def add_again(request: HttpRequest, messages: list[dict[str, Any]]) -> None:
    """Add the first click's messages to a duplicate request, except those it already has.

    The next page then shows each message once, whether or not the first response has arrived.
    """
    storage = _storage_of(request)
    if storage is None or not messages:
        return
    waiting = [*([] if storage.used else storage._loaded_messages), *queued(request)]
    present = Counter((each.level, str(each.message)) for each in waiting)
    for each in messages:
        level, text = int(each["level"]), each["text"]
        present[level, text] -= 1
        if present[level, text] < 0:
            storage.add(level, SafeString(text) if each["safe"] else text, each["tags"])
    # Make Django save the messages even if none was added. The response to an abandoned request may
    # have deleted their cookie.
    storage.added_new = True


def _storage_of(request: HttpRequest) -> Any:
    """Return the request's message storage, or None without ``MessageMiddleware``."""
    storage = get_messages(request)
    return storage if isinstance(storage, BaseStorage) else None
