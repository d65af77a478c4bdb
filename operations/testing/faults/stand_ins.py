"""Knows what a test's mocks and fakes replace, and under which names.

A *stand-in* is whatever a test has put in place with ``mock.patch()`` or ``monkeypatch``.
"""

import inspect
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import partial
from types import FunctionType, MethodType, SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from celery.local import Proxy

from operations.testing.faults.hooks import calling, hooked, is_project, replaced

_MARK = "_sekali_replaces"


@dataclass(frozen=True)
class StandIn:
    #: The name that the test has written comes first. The others lead to the same function.
    names: tuple[str, ...]
    original: Any
    #: The object that has ``original`` as an attribute.
    owner: Any = None
    parent: StandIn | None = None

    def attribute(self, name: str) -> StandIn:
        if name == "()":  # assume that a class returns its instance, and so does ``__enter__``
            is_same = inspect.isclass(self.original) or self.names[0].endswith(".__enter__")
            original = self.owner if self.names[0].endswith(".__enter__") else self.original
            names = tuple(f"{each}()" for each in self.names)
            return StandIn(names, original if is_same else None, None, self)
        original = inspect.getattr_static(self.original, name, None)
        return _described([f"{each}.{name}" for each in self.names], original, self.original, self)

    def matches(self, patterns: list[str]) -> list[str]:
        """Return the patterns that declare this function. What an effect returns is no effect."""
        ancestor = self
        while ancestor.parent:
            if ancestor.names[0].endswith("()") and ancestor.parent.matches(patterns):
                return []
            ancestor = ancestor.parent
        if inspect.isclass(self.original) or self.names[0].endswith("__"):
            return []
        names = {*self.names, *(name.replace("()", "") for name in self.names)}
        return [each for each in patterns if any(fnmatchcase(name, each) for name in names)]


def _described(names: list[str], original: Any, owner: Any, parent: Any = None) -> StandIn:
    # ``isinstance()`` would evaluate a lazy object.
    if type(original) in (staticmethod, classmethod):
        original = original.__func__
    if issubclass(type(original), FunctionType | type):
        names.append(f"{original.__module__}.{original.__qualname__}")
    return StandIn(tuple(names), original, owner, parent)


class StandIns:
    """Marks each mock when a test installs it, since a session's fixture does that only once."""

    def __init__(self) -> None:
        #: During an extra run: takes a stand-in, its call as a ``partial``, and whether the
        #: stand-in gives a list of answers in turn.
        self._listener: Callable[[StandIn, partial[Any], bool], Any] | None = None
        self._undo = ExitStack()

    @contextmanager
    def marking(self) -> Iterator[None]:
        hooks = [(library._patch, "__enter__", self._patch) for library in _libraries()]
        for library in _libraries():  # such as those that a ``conftest.py`` has started
            for patch in library._patch._active_patches:
                self._mark_patch(patch)
        with hooked([*hooks, (pytest.MonkeyPatch, "setattr", self._monkeypatch)]):
            yield

    @contextmanager
    def reporting_to(self, listener: Callable[..., Any]) -> Iterator[None]:
        self._listener = listener
        hooks = [(library.CallableMixin, "_mock_call", self._call_mock) for library in _libraries()]
        try:
            with self._undo, hooked(hooks):
                yield
        finally:
            self._listener = None

    def _patch(self, enter: Any, patch: Any) -> Any:
        result = enter(patch)
        self._mark_patch(patch)
        return result

    def _mark_patch(self, patch: Any) -> None:
        with suppress(Exception):  # no odd target may fail a test
            written = [each for each in getattr(patch.getter, "args", ()) if type(each) is str]
            names = [f"{target}.{patch.attribute}" for target in written]
            self._mark(patch.target, patch.attribute, patch.temp_original, names)

    def _monkeypatch(self, replace: Any, patcher: Any, *args: Any, **kwargs: Any) -> None:
        replace(patcher, *args, **kwargs)
        with suppress(Exception):
            target, name, original = patcher._setattr[-1]
            self._mark(target, name, original, [each for each in args[:1] if type(each) is str])

    def _mark(self, target: Any, attribute: str, original: Any, names: list[str]) -> None:
        if issubclass(type(target), Proxy):  # Celery's decorators return one for a task
            target = target._get_current_object()
        new = inspect.getattr_static(target, attribute, None)
        owner = target if inspect.isclass(target) or inspect.ismodule(target) else type(target)
        prefix = f"{owner.__module__}." if inspect.isclass(owner) else ""
        stand_in = _described([*names, f"{prefix}{owner.__name__}.{attribute}"], original, target)
        # With ``autospec``, a function passes its calls on to a mock.
        mocked = vars(new).get("mock") if type(new) is FunctionType else new
        if hasattr(type(mocked), "assert_called"):
            vars(mocked)[_MARK] = stand_in
        elif self._listener and _is_projects(new):
            watched = self._watched(stand_in, new)
            is_bound = inspect.ismethod(new) and inspect.isclass(target)
            # The end of the test's own patch also removes this wrapper.
            setattr(target, attribute, staticmethod(watched) if is_bound else watched)
        elif self._listener:
            self._watch_methods(stand_in, new)

    def _watch_methods(self, stand_in: StandIn, fake: Any) -> None:
        is_holder = type(fake) in (SimpleNamespace, type)
        holder = fake if is_holder else type(fake)
        for name, method in list(vars(holder).items()):
            if not name.startswith("_") and _is_projects(method) and not hasattr(method, _MARK):
                watched = self._watched(stand_in.attribute(name), method, skips=not is_holder)
                self._undo.enter_context(replaced(holder, name, watched))

    def _watched(self, stand_in: StandIn, function: Any, *, skips: bool = False) -> Any:
        def call(_: Any, /, *args: Any, **kwargs: Any) -> Any:
            bound = function.__get__(args[0]) if skips else function
            send = partial(bound, *args[skips:], **kwargs)
            return self._listener(stand_in, send, False) if self._listener else send()

        watched = calling(call, function)
        vars(watched)[_MARK] = stand_in
        return watched

    def _call_mock(self, call: Any, mocked: Any, /, *args: Any, **kwargs: Any) -> Any:
        root, path = mocked, list[str]()
        while root is not None and _MARK not in vars(root):
            root, path = root._mock_new_parent, [root._mock_new_name, *path]
        if root is None or not self._listener or isinstance(mocked, mock.AsyncMockMixin):
            return call(mocked, *args, **kwargs)
        stand_in = vars(root)[_MARK]
        for name in path:
            stand_in = stand_in.attribute(name)
        send = partial(call.__get__(mocked), *args, **kwargs)
        return self._listener(stand_in, send, isinstance(mocked.side_effect, Iterator))


def _is_projects(value: Any) -> bool:
    """Return whether this is a plain function or method from the project's files."""
    if type(value) not in (FunctionType, MethodType) or inspect.iscoroutinefunction(value):
        return False
    return hasattr(value, "__code__") and is_project(value.__code__.co_filename)


def _libraries() -> list[Any]:
    """Return ``unittest.mock``, and its backport if the project uses that."""
    return [mock, *filter(None, [sys.modules.get("mock.mock")])]
