"""Reads Celery's signatures as the dictionaries that they are in a message."""

from collections.abc import Iterator, Mapping
from typing import Any

#: The option of a chord's body that identifies the chord. Celery copies the body to every part.
MARK = "sekali_chord"
#: The options that hold the signatures of further calls.
CARRYING = ("link", "link_error", "chain", "chord")


def mark_of(body: Any) -> dict[str, Any]:
    """Return the data by which Sekali identifies a body's chord; empty if only Celery counts it."""
    return _member(options_of(body), MARK)


def unmarked(body: Any) -> dict[str, Any]:
    options = {name: each for name, each in options_of(body).items() if name != MARK}
    return {**body, "options": options}


def options_of(signature: Any) -> dict[str, Any]:
    return _member(signature, "options")


def type_of(signature: Any) -> str | None:
    return signature.get("subtask_type") if isinstance(signature, dict) else None


def body_of(chord: Any) -> dict[str, Any]:
    return _member(_member(chord, "kwargs"), "body")


def tasks_of(signature: Any) -> list[Any]:
    """Return the tasks of a chain, the members of a group, or the header of a chord."""
    tasks = _member(signature, "kwargs").get("header" if type_of(signature) == "chord" else "tasks")
    return tasks_of(tasks) if type_of(tasks) == "group" else listed(tasks)


def name_of(signature: Any) -> str:
    """Return the name of the signature's task, or of the first task of a canvas."""
    while type_of(signature) and (tasks := tasks_of(signature)):
        signature = tasks[0]
    return str(signature.get("task"))


def listed(signatures: Any) -> list[Any]:
    """Return the signatures as a list. Celery accepts a single signature in place of a list."""
    if isinstance(signatures, list | tuple):
        return [each for each in signatures if isinstance(each, dict)]
    return [signatures] if isinstance(signatures, dict) else []


def carried_by(options: Mapping[str, Any]) -> list[Any]:
    """Return the links, errbacks, rest of the chain and chord's body in a call's options."""
    return [each for name in CARRYING if options.get(name) for each in listed(options[name])]


def single_calls_in(canvases: list[Any]) -> Iterator[dict[str, Any]]:
    """Yield the signature of each task in these canvases, including their links."""
    left, seen = list(canvases), {}
    while left:
        if id(signature := left.pop()) in seen:  # many steps may share an errback
            continue
        seen[id(signature)] = signature
        left += carried_by(options_of(signature))
        if type_of(signature):
            left += [*tasks_of(signature), body_of(signature)]
        elif "task" in signature and "options" in signature:
            yield signature


def last_group(options: Mapping[str, Any]) -> str | None:
    """Return the id of the last group between a call with these options and its canvas's end."""
    group = options.get("group_id")
    while following := listed(options.get("chord") or options.get("chain")):
        last, options = following[0], {}  # Celery keeps a chain in reverse
        while last:
            options = {name: each for name, each in options_of(last).items() if each} | options
            last = _end_of(last)
        group = options.get("group_id") or group
    return group


def last_ids(options: Mapping[str, Any]) -> Iterator[str]:
    """Yield the task ids with which the chains and chords after a call with these options end."""
    for name in ("chain", "chord"):
        last = next(iter(listed(options.get(name))), None)  # Celery keeps a chain in reverse
        while last:
            if id := options_of(last).get("task_id"):
                yield str(id)
            yield from last_ids(options_of(last))
            last = _end_of(last)


def _end_of(signature: Any) -> Any:
    if type_of(signature) in ("chain", "group"):
        return next(reversed(tasks_of(signature)), None)
    return body_of(signature) if type_of(signature) == "chord" else None


def _member(data: Any, name: str) -> dict[str, Any]:
    member = data.get(name) if isinstance(data, dict) else None
    return member if isinstance(member, dict) else {}
