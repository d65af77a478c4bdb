"""The details of an event in an operation's history, in words for people.

``--json`` has all details by name. These words leave out what only Sekali itself needs.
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
#: These follow as sentences. Any other detail reads "Name: value."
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
    """The details that have a value, by their names in words."""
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
            # Only the children of ``sekali_worker`` make claims in their own name, with a time.
            pid, _, created = rest.partition(".")
            process = "process" if created else "main process"
            return f"{node} ({process} {pid})" if pid.isdigit() else node
        case str() if name == "category":
            return value.replace("_", " ")
    return str(value)


def in_words(what: str, details: dict[str, Any]) -> str:
    """One line, such as "attempt ended: lost after 42 s. WorkerLost: The worker stopped." """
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
