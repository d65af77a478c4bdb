"""Notices what a test runs, and runs that test again without telling pytest's reporters."""

import inspect
import random
import signal
import sys
import threading
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import pytest
from django.test.client import Client

from locks.leases import marks
from operations.celery.tasks import declaration, discovery, durability
from operations.celery.tasks.wrapping import wrap_run
from operations.definitions import registry
from operations.testing import helpers
from operations.testing.faults.episodes import Episodes
from operations.testing.faults.hooks import hooked, is_project, replaced, site_of
from operations.testing.faults.network import Guard
from operations.testing.faults.run import Run, Stop
from operations.testing.faults.stand_ins import StandIns
from sekali.celery_tasks import create_tasks

POST = "POST"


class Reruns:
    def __init__(self, guard: Guard, stand_ins: StandIns) -> None:
        self._guard, self._stand_ins = guard, stand_ins
        self._episodes: Episodes | None = None
        self._used: set[str] = set()
        #: The names of the project's durable tasks and operations.
        self.tasks: set[str] = set()

    def all_tasks(self) -> set[str]:
        """Import the tasks that no test has imported, and return the names of all."""
        for app in list(durability.applications):
            with suppress(Exception), warnings.catch_warnings(record=True):
                discovery.all_tasks(app)
        self.watch_tasks()
        return self.tasks

    def watch_tasks(self) -> None:
        """Wrap the function of each durable task that is new, to see direct calls too."""
        apps = list(durability.applications)
        tasks = [task for app in apps for task in create_tasks(app).values()]
        for task in (*tasks, *declaration.tasks.values()):
            if task.name in self.tasks or not durability.is_of_project(task):
                continue
            function = task.run
            if durability.is_durable(task) and is_project(site_of(type(task).run).file):
                self.tasks.add(task.name)
                if inspect.isroutine(function) and not inspect.iscoroutinefunction(function):
                    wrap_run(task, "is_audited", self._call_function)
                    _hide_wrapper(task.run, function)
        operations = (kind for kind in registry.kinds() if not kind.task and not kind.alias_of)
        self.tasks |= {kind.name for kind in operations if is_project(site_of(kind.handler).file)}

    def _call_function(self, task: Any, function: Any) -> Any:
        self._used.add(task.name)
        return self._episodes.call_function(task, function) if self._episodes else function()

    @contextmanager
    def noticing(self) -> Iterator[set[str]]:
        """Yield a set that receives the names of the tasks that run, and ``POST`` for a view."""
        used = self._used = set()

        def attempt(original: Any, id: Any, kind: str, run: Any) -> Any:
            used.add(getattr(declaration.tasks.get(kind), "name", kind))
            return original(id, kind, run)

        def request(original: Any, client: Any, **environ: Any) -> Any:
            used.update({POST} & {environ.get("REQUEST_METHOD")})
            return original(client, **environ)

        with hooked([(helpers, "_attempt", attempt), (Client, "request", request)]):
            yield used
        self._used = set()

    def seed(self, text: str) -> None:
        """Make ``random``, Faker and factory_boy give the same values in each run."""
        random.seed(text)
        for module, name in ("faker.generator", "random"), ("factory.random", "randgen"):
            if generator := getattr(sys.modules.get(module), name, None):
                generator.seed(text)

    def run(self, item: Any, run: Run, seconds: float) -> None:
        """:param seconds: how long the run may take"""
        episodes = self._episodes = Episodes(run)
        self.seed(item.nodeid)
        with ExitStack() as stack:
            stack.enter_context(warnings.catch_warnings(record=True))
            warnings.simplefilter("ignore")
            stack.enter_context(self._guard.watching(reached := list[str](), blocks=True))
            stack.enter_context(episodes.installed())
            stack.enter_context(self._stand_ins.reporting_to(episodes.outside.call_stand_in))
            stack.enter_context(_unreported(item))
            stack.callback(setattr, self, "_episodes", None)
            with _time_limit(run, seconds):
                _runtestprotocol(item, run)
        if reached:
            run.doubt = "the run would reach another server"


def _hide_wrapper(wrapper: Any, function: Any) -> None:
    """Keep ``__wrapped__`` and the marks of ``@leased`` as they were."""
    own = vars(getattr(wrapper, "__func__", wrapper))
    own["__wrapped__"] = getattr(function, "__wrapped__", own["__wrapped__"])
    if marks.ends_with_lease(function):
        own[marks.ATTRIBUTE] = (*marks.of(function), getattr(wrapper, "__func__", wrapper))


def _runtestprotocol(item: Any, run: Run) -> None:
    """Set up, call and tear down a test. ``sekali.current_test`` looks for this function's name."""
    ignored = Exception, pytest.fail.Exception, pytest.skip.Exception, SystemExit
    item._initrequest()
    with suppress(*ignored):
        item.ihook.pytest_runtest_setup(item=item)
        item.ihook.pytest_runtest_call(item=item)
    run.is_over = True
    with suppress(*ignored):
        item.ihook.pytest_runtest_teardown(item=item, nextitem=item.parent)
    vars(item).pop("_excinfo", None)  # the failures of a ``TestCase``
    item._request, item.funcargs = False, None


@contextmanager
def _unreported(item: Any) -> Iterator[None]:
    """Keep the run's output and the reports of its subtests from pytest."""
    hooks_for, sections = item.session.gethookproxy, len(item._report_sections)

    class Hooks:
        def __init__(self, path: Any) -> None:
            self._hooks = hooks_for(path)

        def __getattr__(self, name: str) -> Any:
            is_report = name in ("pytest_runtest_logreport", "pytest_exception_interact")
            return (lambda **_: None) if is_report else getattr(self._hooks, name)

    with replaced(item.session, "gethookproxy", Hooks):
        yield
    del item._report_sections[sections:]


@contextmanager
def _time_limit(run: Run, seconds: float) -> Iterator[None]:
    def stop(*_: Any) -> None:
        run.doubt, run.is_over = "the run hangs", True
        raise Stop

    if threading.current_thread() is not threading.main_thread():
        yield
        return
    handler = signal.signal(signal.SIGALRM, stop)
    signal.setitimer(signal.ITIMER_REAL, seconds, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, handler)
