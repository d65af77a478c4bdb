"""Keeps the messages of a form's view, because a browser drops the first response's cookies."""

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
    """Return the messages that :func:`queued` has gained, as JSON data."""
    added = (each for each in queued(request) if not any(each is old for old in earlier))
    return [_as_data(each) for each in added]


def _as_data(message: Message) -> dict[str, Any]:
    text, tags = str(message.message), message.extra_tags and str(message.extra_tags)
    return {"level": message.level, "text": text, "tags": tags, "safe": isinstance(text, SafeData)}


def without_texts(messages: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return what support may see. A process of 0.11.0 reads it too, and adds no empty message."""
    return [each | {"text": "", "tags": ""} for each in messages]


def were_shown(request: HttpRequest) -> bool:
    storage = _storage_of(request)
    return storage is not None and bool(storage.used)


def use_up(request: HttpRequest) -> None:
    """Keep the next page from showing the messages that a repeated page has shown."""
    list(get_messages(request))


def go_into_session(request: HttpRequest) -> bool:
    storage: Any = _storage_of(request)
    return isinstance(storage, SessionStorage) and (storage.used or storage.added_new)


def add_again(request: HttpRequest, messages: list[dict[str, Any]]) -> None:
    """Let the next page show each message once, whether or not the first response has arrived."""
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
    # Write the cookie in any case, since a page that the browser has dropped may delete it.
    storage.added_new = True


def _storage_of(request: HttpRequest) -> Any:
    """Return None if the project has no ``MessageMiddleware``."""
    storage = get_messages(request)
    return storage if isinstance(storage, BaseStorage) else None
