"""Finds the running test, so that state kept in ``memory://`` can end with that test.

The call stack decides, which needs no plugin, base class or patch. The usual signs of a test are
not reliable: subprocesses inherit ``PYTEST_CURRENT_TEST``, and ``mail.outbox`` also exists on a
server with the ``locmem`` email backend.
"""

import sys
import threading
from collections.abc import Callable
from types import FrameType
from typing import Generic, NamedTuple, TypeVar

T = TypeVar("T")

#: The advice in each error about a feature that needs a stored call.
STORE_IN_TESTS = (
    "In a test, make the call inside operations.testing.stored_calls(), and run it with drain()."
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


class PerTest(Generic[T]):
    """A value that ``make`` creates anew for each test. Outside of tests, the value stays."""

    def __init__(self, make: Callable[[], T]) -> None:
        self._make = make
        self._values: dict[RunningTest | None, T] = {}

    def get(self) -> T:
        # This takes no lock, because a forked child could inherit one that is held.
        test = current_test()
        for ended in self._values.copy().keys() - {test}:
            self._values.pop(ended, None)
        try:
            return self._values[test]
        except KeyError:
            return self._values.setdefault(test, self._make())
