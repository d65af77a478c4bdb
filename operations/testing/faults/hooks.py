"""Replaces methods for the length of a block, and finds the project's code in the call stack."""

import inspect
import sys
import sysconfig
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import cache, partial, wraps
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
    *(f"{Path(__file__).parents[3] / name}/" for name in SEKALI),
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
        # A fixture that outlives the block may have put its own replacement on top.
        if vars(owner).get(name) is value and previous is missing:
            delattr(owner, name)
        elif vars(owner).get(name) is value:
            setattr(owner, name, previous)


@contextmanager
def hooked(hooks: Iterable[Hook]) -> Iterator[None]:
    """Install the hooks for the block. One that a fixture keeps afterwards does nothing."""
    is_active = True

    def call(hook: Any, original: Any, /, *args: Any, **kwargs: Any) -> Any:
        return hook(original, *args, **kwargs) if is_active else original(*args, **kwargs)

    with ExitStack() as stack:
        for owner, name, hook in hooks:
            wrapper = calling(partial(call, hook), getattr(owner, name))
            stack.enter_context(replaced(owner, name, wrapper))
        try:
            yield
        finally:
            is_active = False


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
