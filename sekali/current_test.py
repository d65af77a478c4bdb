"""Finds the running test, so that state kept in ``memory://`` can end with that test.

The call stack decides, which needs no plugin, base class or patch. The usual signs of a test are
not reliable: subprocesses inherit ``PYTEST_CURRENT_TEST``, and ``mail.outbox`` also exists on a
server with the ``locmem`` email backend.
"""

import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import NamedTuple

_Scope = tuple[object, ...]

#: The advice in each error about a feature that needs a stored call.
STORE_IN_TESTS = (
    "In a test, make the call inside operations.testing.stored_calls(), and run it with "
    "operations.testing.drain()."
)


class RunningTest(NamedTuple):
    """One run of a test, including its own set-up and clean-up. Compare two with ``==``."""

    frame: FrameType
    #: Whether this is code for several tests, such as ``setUpTestData()`` or a module's fixture.
    is_shared: bool = False


def current_test() -> RunningTest | None:
    """Return the running test, or None outside of tests.

    Other threads, such as those of a live server, belong to the main thread's test.
    """
    test, main = _test_around(sys._getframe()), threading.main_thread()
    if test or threading.current_thread() is main:
        return test
    return _test_around(sys._current_frames().get(main.ident or 0))


def _test_around(frame: FrameType | None) -> RunningTest | None:
    called, without_suite = None, None
    while frame:
        match frame.f_code.co_qualname:
            case "TestSuite.run" if called and frame.f_globals["__name__"] == "unittest.suite":
                # A suite calls its own methods to set up and tear down classes and modules.
                return RunningTest(called, is_shared=called.f_globals is frame.f_globals)
            case "TestCase.run" if frame.f_globals["__name__"] == "unittest.case":
                without_suite = RunningTest(frame)
            case "pytest_fixture_setup":
                if getattr(frame.f_locals.get("request"), "scope", "function") != "function":
                    return RunningTest(frame, is_shared=True)
            case name if name.endswith(("runtestprotocol", "pytest_runtest_protocol")):
                return RunningTest(frame)
        called, frame = frame, frame.f_back
    return without_suite


def _scope_of(test: RunningTest | None) -> _Scope:
    """Return the groups around a test, followed by the test. Shared set-up has only its groups."""
    if test is None:
        return ()
    frame, names = test.frame, test.frame.f_locals
    if frame.f_back and frame.f_back.f_code.co_qualname == "TestSuite.run":
        cls = type(frame.f_back.f_locals.get("test"))
        groups = cls.__module__, cls
        set_ups = {"_handleModuleFixture": groups[:1], "_handleClassSetUp": groups}
        return set_ups.get(frame.f_code.co_name, (*groups, test))
    if test.is_shared:
        return tuple(names["request"].node.listchain())
    return *(names["item"].listchain() if "item" in names else ()), test


class PerTest[T]:
    """A value that ``make`` creates anew for each test. Outside of tests, the value stays.

    :param inherit: copies a value. If given, a test starts with a copy of what the set-up of its
        class, module or session has left
    """

    def __init__(self, make: Callable[[], T], inherit: Callable[[T], T] | None = None) -> None:
        self._make, self._inherit = make, inherit
        self._values: dict[_Scope, T] = {}

    def get(self) -> T:
        # This takes no lock, because a forked child could inherit one that is held.
        test, values = current_test(), self._values.copy()
        scope = _scope_of(test) if self._inherit else (test,)
        if scope in values:
            return values[scope]
        for other in values:
            if other[: len(scope)] != scope[: len(other)]:  # that test or group has ended
                self._values.pop(other, None)
        outer = [values[scope[:n]] for n in range(len(scope)) if scope[:n] in values]
        value = self._inherit(outer[-1]) if self._inherit and outer else self._make()
        return self._values.setdefault(scope, value)
