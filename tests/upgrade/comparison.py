"""Finds where the results of two releases differ in a way that a program would notice."""

import re
from pathlib import Path

PROJECT = Path(__file__).parent / "compared"
_ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|\b[0-9a-f]{32,}")
_TIME = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d[\d:.+Z]*")
#: Texts for people, and what depends on the process or on the moment of a dispatcher's round.
_UNSTABLE = {
    *("detail", "title", "problem", "action_text", "claimed_by", "origin", "reply_to", "version"),
    *("due_at", "sent_at", "announced", "tokens", "epoch", "token_hash", "digest", "prefix"),
    *("request_id", "collected_to"),
}


def stable(value, known, path):
    """The value without what differs between two runs of one release."""
    if isinstance(value, float) and not path.endswith(("rate", "failure_limit")):
        return value > 0  # it counts seconds
    if not isinstance(value, str):
        return value
    return _TIME.sub("time", _ID.sub(lambda id: id[0] if id[0] in known else "new id", value))


def by_kind(rows):
    """Celery declares its tasks in another order in each process."""
    names = ("kind", "subject")
    return sorted(rows, key=lambda row: [row.get(n) or "" for n in names if isinstance(row, dict)])


def differences(old, new, known, path=""):
    """Yield the path and both values wherever a program would notice a change."""
    if isinstance(old, dict) and isinstance(new, dict):
        for name in old.keys() - _UNSTABLE:
            yield from differences(old[name], new.get(name, "missing"), known, f"{path}.{name}")
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for pair in zip(by_kind(old), by_kind(new), strict=True):
            yield from differences(*pair, known, path)
    elif old is None and path == ".json":
        return  # it printed no JSON
    elif stable(old, known, path) != stable(new, known, path):
        yield path.lstrip("."), *(f"{each!r:.150}" for each in (old, new))
