"""Formats the details of an event in a call's history as text.

The text leaves out internal details, which ``--json`` includes.
"""

import json
from datetime import datetime
from typing import Any

from operations.observability.durations import duration, local

_INTERNAL = ("epoch", "signature")
#: These details continue the name of the event, as in "attempt began on celery@web-1".
_PHRASES = {
    "seconds": " after {}",
    "took": " after {}",
    "worker": " on {}",
    "claimed by": " on {}",
    "by": " by {}",
    "until": " until {}",
    "interrupted by": ", interrupted by {}",
    "id": ": id {}",
}
#: These details follow the event's name as sentences. Any other detail reads "Name: value."
_SENTENCES = {
    "error": "{}",
    "why": "{}",
    "dependency": "The dependency was {}",
    "next attempt after": "The next attempt was due {} later",
    "message sent": "Its message was sent at {}",
    "not before": "Due at {}",
    "waits since": "Deferred since {}",
}


def as_texts(details: dict[str, Any]) -> dict[str, str]:
    """Return the non-empty details as texts, by readable names, without the internal ones."""
    if details.get("dependency") and details.get("category") == "dependency":
        details = details | {"category": None}  # the dependency's name says as much
    return {
        "task" if name == "kind" else name.replace("_", " "): shown(name, value)
        for name, value in details.items()
        if value not in (None, "", {}, []) and name not in _INTERNAL
    }


def shown(name: str, value: Any) -> str:
    match value:
        case {"title": str() as title} if name == "error":
            return ": ".join(filter(None, (value.get("code") or title, value.get("detail"))))
        case dict() | list():
            return json.dumps(value, ensure_ascii=False, default=str)
        case datetime():
            return local(value).isoformat(" ", "seconds")
        case float():
            return duration(value)
        case str() if name in ("worker", "claimed_by"):
            node, _, rest = value.partition("#")[0].partition("/")
            # An operation's turn is named "pid.id". A bare pid is a worker's main process.
            pid, _, turn = rest.partition(".")
            process = "process" if turn else "main process"
            return f"{node} ({process} {pid})" if pid.isdigit() else node
        case str() if name == "category":
            return value.replace("_", " ")
    return str(value)


def in_words(what: str, details: dict[str, Any]) -> str:
    """Return a line such as "attempt ended: lost after 42 s. WorkerLost: The worker stopped"."""
    texts = as_texts({name: value for name, value in details.items() if value != 0})
    if "error" in texts and "message" in texts:
        texts["error"] += f": {texts.pop('message')}"
    if "error" in texts:
        texts.pop("category", None)
    phrases = [form.format(texts.pop(name)) for name, form in _PHRASES.items() if name in texts]
    sentences = [
        "".join([what, *phrases]),
        *(form.format(texts.pop(name)) for name, form in _SENTENCES.items() if name in texts),
        *(f"{name.capitalize()}: {text}" for name, text in texts.items()),
    ]
    # A value at the end of the line gets no full stop, so that it can be copied.
    ended = (each if each.endswith((".", "!", "?")) else f"{each}." for each in sentences[:-1])
    return " ".join([*ended, sentences[-1]])
