"""Sekali finds the running test under pytest and under unittest."""

import os
import subprocess
import sys
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from django.test import SimpleTestCase, TestCase

from locks import Lease
from operations import Dependency, NotReady
from operations.dependencies import dependency
from sekali.current_test import PerTest, current_test

VISITS = PerTest(list)


@pytest.fixture(scope="module")
def of_module():
    VISITS.get().append("module")
    return current_test()


@pytest.fixture
def _visit():
    VISITS.get().append("fixture")
    yield
    assert VISITS.get() == ["fixture", "thread"]


@pytest.mark.parametrize("_run", [1, 2])
@pytest.mark.usefixtures("_visit")
def test_a_test_shares_its_value_only_with_its_own_fixtures_and_threads(of_module, _run):
    with ThreadPoolExecutor() as pool:
        pool.submit(lambda: VISITS.get().append("thread")).result()
    assert VISITS.get() == ["fixture", "thread"]
    assert (of_module.is_shared, current_test().is_shared) == (True, False)


@pytest.mark.parametrize("base", [unittest.TestCase, SimpleTestCase, TestCase])
def test_each_test_of_a_suite_has_its_own_value(database, base):
    class Tests(base):
        @classmethod
        def setUpTestData(cls):
            assert current_test().is_shared
            VISITS.get().append("class")

        def setUp(self):
            VISITS.get().append("set-up")

        def test(self):
            assert (VISITS.get(), current_test().is_shared) == (["set-up"], False)

    result = unittest.TestSuite([Tests("test"), Tests("test")]).run(unittest.TestResult())
    assert (result.testsRun, result.errors + result.failures) == (2, [])


def test_a_program_that_a_test_starts_is_no_test():
    assert "PYTEST_CURRENT_TEST" in os.environ
    code = "from sekali.current_test import current_test; print(current_test())"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "None\n"


def test_breakers_and_leases_in_memory_end_with_their_test(settings, monkeypatch):
    settings.SEKALI_LOCKS_URL = "memory://"
    monkeypatch.setattr(dependency, "_registered", {})
    courier = Dependency("courier", connect_timeout=1, total_timeout=2, failures=[OSError])

    class Tests(unittest.TestCase):
        @classmethod
        def setUpClass(cls):
            cls.enterClassContext(Lease("of-class", ttl=600))

        def test(self):
            assert courier.breaker_state().state == "closed"
            for _ in range(30):
                with suppress(OSError, NotReady), courier.call():
                    raise OSError
            assert courier.breaker_state().state != "closed"
            leases = [Lease(key, ttl=600) for key in ("of-test", "of-test", "of-class")]
            assert [lease.acquire() for lease in leases] == [True, False, False]
            self.addClassCleanup(leases[0].release)

    result = unittest.TestSuite([Tests("test"), Tests("test")]).run(unittest.TestResult())
    assert (result.testsRun, result.errors + result.failures) == (2, [])


def test_a_breaker_from_a_class_set_up_is_open_in_each_test_of_that_class(settings, monkeypatch):
    settings.SEKALI_LOCKS_URL = "memory://"
    monkeypatch.setattr(dependency, "_registered", {})
    courier = Dependency("courier", connect_timeout=1, total_timeout=2, failures=[OSError])
    was_closed = []

    class Usual(unittest.TestCase):
        def test(self):
            was_closed.append(courier.breaker_state().state == "closed")
            courier._local_breaker.close()

    class Outage(Usual):
        @classmethod
        def setUpClass(cls):
            for _ in range(30):
                with suppress(OSError, NotReady), courier.call():
                    raise OSError

    unittest.TestSuite([Outage("test"), Outage("test"), Usual("test")]).run(unittest.TestResult())
    assert was_closed == [False, False, True]


@pytest.fixture(scope="module")
def inherited():
    visits = PerTest(list, inherit=list.copy)
    visits.get().append("module")
    return visits


@pytest.fixture(scope="class")
def _of_class(inherited):
    inherited.get().append("class")


@pytest.mark.usefixtures("_of_class")
class TestInheritance:
    @pytest.mark.parametrize("run", [1, 2])
    def test_a_test_starts_with_what_shared_fixtures_have_left(self, inherited, run):
        inherited.get().append(run)
        assert inherited.get() == ["module", "class", run]


def test_a_test_inherits_nothing_from_another_class(inherited):
    assert inherited.get() == ["module"]
