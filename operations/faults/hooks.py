"""Replaces methods for the length of a block, and finds the project's code in the call stack."""

import inspect
import sys
import sysconfig
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, wraps
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

from sekali.discovery import is_installed

#: An object, the name of its function, and a function that gets the original and the arguments.
Hook = tuple[Any, str, Callable[..., Any]]

SEKALI = ("sekali", "operations", "locks")
_NOT_PROJECT = (
    "<",
    sysconfig.get_path("stdlib"),
    *(f"{Path(__file__).parents[2] / name}/" for name in SEKALI),
)
#: The functions that begin an attempt.
_STARTS = ("Episodes._attempt", "Episodes._send")


class Site(NamedTuple):
    """A line of the project's code."""

    file: str
    line: int
    #: The dotted name of the function.
    function: str


@contextmanager
def replaced(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Like ``mock.patch.object()``, whose replacements would count as the test's own."""
    missing = object()
    previous = vars(owner).get(name, missing)
    setattr(owner, name, value)
    try:
        yield
    finally:
        if previous is missing:
            delattr(owner, name)
        else:
            setattr(owner, name, previous)


@contextmanager
def hooked(hooks: Iterable[Hook]) -> Iterator[None]:
    with ExitStack() as stack:
        for owner, name, hook in hooks:
            stack.enter_context(replaced(owner, name, calling(hook, getattr(owner, name))))
        yield


def calling(hook: Callable[..., Any], original: Callable[..., Any]) -> Callable[..., Any]:
    return wraps(original)(lambda *args, **kwargs: hook(original, *args, **kwargs))


@cache
def is_project(file: str) -> bool:
    return not (file.startswith(_NOT_PROJECT) or is_installed(file))


def frames_in_attempt() -> list[FrameType]:
    """Return the frames of the running attempt, innermost first."""
    frames, frame = [], sys._getframe(1)
    while frame.f_back and frame.f_code.co_qualname not in _STARTS:
        frames.append(frame)
        frame = frame.f_back
    return frames


def sites_of(frames: list[FrameType]) -> tuple[Site, ...]:
    """Return the project's lines, without overrides such as a model's ``save()``."""
    sites, callee = [], ""
    for frame in frames:
        code = frame.f_code
        is_override = code.co_name == callee and "__class__" in code.co_freevars
        if is_project(code.co_filename) and not is_override:
            name = f"{frame.f_globals.get('__name__')}.{code.co_qualname}"
            sites.append(Site(code.co_filename, frame.f_lineno, name.partition(".<")[0]))
        callee = code.co_name
    return tuple(sites)


def site_of(function: Any) -> Site:
    code = getattr(inspect.unwrap(function), "__code__", None)
    return Site(code.co_filename, code.co_firstlineno, "") if code else Site("", 0, "")
