"""Keeps the messages of a form's view, because a browser drops the first response's cookies."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from django.contrib.messages import get_messages
from django.contrib.messages.storage.base import Message
from django.http import HttpRequest
from django.utils.safestring import SafeData, SafeString

from operations.observability.stored_text import storable


@contextmanager
def collected(request: HttpRequest, messages: list[Any]) -> Iterator[None]:
    """Append to ``messages``, as JSON data, each message that the block adds."""
    storage: Any = get_messages(request)
    if not hasattr(storage, "add"):  # the project has no MessageMiddleware
        yield
        return
    add = storage.add

    def collect(level: int, message: Any, extra_tags: Any = "") -> None:
        add(level, message, extra_tags)
        text = str(message) if message else ""
        tags = extra_tags and storable(str(extra_tags))
        is_safe = isinstance(text, SafeData)
        messages.append({"level": level, "text": storable(text), "tags": tags, "safe": is_safe})

    storage.add = collect
    try:
        yield
    finally:
        storage.add = add


def add_again(request: HttpRequest, messages: Iterable[dict[str, Any]]) -> None:
    """Let the next page show each message once, whether or not the first response has arrived."""
    storage: Any = get_messages(request)
    for each in messages if hasattr(storage, "add") else ():
        text = SafeString(each["text"]) if each["safe"] else each["text"]
        if Message(int(each["level"]), text) not in storage:
            storage.add(each["level"], text, each["tags"])
        # Write the cookie in any case, since a page that the browser has dropped may delete it.
        storage.added_new = True
