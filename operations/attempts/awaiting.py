"""How a coroutine uses its claim. The claim's rules and queries stay on the attempt's thread."""

import asyncio
import concurrent.futures
import inspect
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any, NamedTuple, TypeVar

from asgiref.sync import AsyncToSync, sync_to_async
from billiard.exceptions import SoftTimeLimitExceeded
from django.db import DEFAULT_DB_ALIAS, connections

from operations.attempts import event_loop
from operations.states.claimed_row import ClaimedRow

T = TypeVar("T")

current: ContextVar["Awaiting | None"] = ContextVar("awaiting", default=None)


class OpenStep(NamedTuple):
    task: asyncio.Task[Any]
    #: Done when the task leaves the step.
    left: asyncio.Future[None]
    function: "Completed | None"


class Awaiting:
    """The steps that the tasks of one attempt are awaiting."""

    def __init__(self, db: Any, row: ClaimedRow) -> None:
        self._db, self.row = db, row
        self._executor: Any = None
        self.open: dict[str, OpenStep] = {}
        #: The names of the open waits.
        self.waits: set[str] = set()
        #: The steps whose tasks asyncio has cancelled.
        self.cancelled: frozenset[str] = frozenset()
        self.has_overlapped = False
        self._has_ended = False

    async def handler(self, awaitable: Awaitable[T]) -> T:
        """Await a handler. Calls that it leaves in flight finish, so that they are not repeated."""
        current.set(self)
        self._executor = getattr(AsyncToSync.executors, "current", None)
        try:
            return await awaitable
        except (asyncio.CancelledError, SoftTimeLimitExceeded, SystemExit, KeyboardInterrupt):
            self._cancel_open()
            raise
        finally:
            self._has_ended = True
            if self.open:
                try:
                    await asyncio.wait([step.left for step in self.open.values()])
                finally:
                    self._cancel_open()

    @property
    def is_thread_taken(self) -> bool:
        """Whether the attempt's thread waits for the loop, in a step of another task."""
        is_waiting = any(step.function and step.function.is_waiting for step in self.open.values())
        return is_waiting and AsyncToSync.executors.current is self._executor

    def _cancel_open(self) -> None:
        for step in self.open.values():
            step.task.cancel()

    def check_not_ended(self) -> None:
        if self._has_ended:
            raise RuntimeError("The handler has ended. It must await the tasks that use its claim.")

    @asynccontextmanager
    async def step(self, name: str, function: "Completed | None") -> AsyncIterator[None]:
        self.check_not_ended()
        task: Any = asyncio.current_task()
        self.has_overlapped |= bool(self.open)
        self.open[name] = OpenStep(task, task.get_loop().create_future(), function)
        self.cancelled -= {name}
        try:
            yield
        except asyncio.CancelledError:
            self.cancelled |= {name}
            raise
        finally:
            self.open.pop(name).left.set_result(None)

    async def on_thread(self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        """Like ``sync_to_async``, whose future would replace a ``TimeoutError`` by a copy."""

        def call() -> tuple[Any, BaseException | None]:
            try:
                if connections[DEFAULT_DB_ALIAS] is not self._db:
                    raise RuntimeError("Await a step in its async def handler or a task of that.")
                return function(*args, **kwargs), None
            except BaseException as error:  # noqa: BLE001  (raised below)
                return None, error

        result: T
        executor = getattr(AsyncToSync.executors, "current", None)
        try:
            result, error = await sync_to_async(call)()
        except asyncio.CancelledError:
            # asgiref has given this task the context of the unfinished call. Its next queries
            # would run inside the transaction of the step, which is about to be rolled back.
            AsyncToSync.executors.current = executor
            raise
        if error is not None:
            raise error
        return result

    async def result_of(self, function: Callable[..., Any], *args: Any) -> Any:
        """A function that is not ``async def`` may block, so the attempt's thread calls it."""
        if inspect.iscoroutinefunction(function):
            return await function(*args)
        result = await self.on_thread(function, *args)
        return await result if inspect.isawaitable(result) else result


class Completed(partial[Any]):
    """Makes a plain function of one that may return an awaitable. It keeps its annotations."""

    def __init__(self, _function: Callable[..., Any], /) -> None:
        self.run, self.is_waiting = event_loop.Run(), False

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        result = super().__call__(*args, **kwargs)
        if inspect.isawaitable(result):
            self.is_waiting = True
            try:
                result = self.run.wait(result)
            finally:
                self.is_waiting = False
        if self.run.is_cancelled:  # nobody would learn that its step has committed
            raise asyncio.CancelledError
        return result


class Errand:
    """A method that coroutines call without ``await``, and that needs the attempt's thread.

    That thread may be busy, or wait for a connection which only another coroutine can free. So the
    loop waits for a moment at most, and a later call raises the error of one that took longer.
    """

    #: After a wait in vain, no errand is waited for until then.
    _hurry_until = 0.0

    def __init__(self, function: Callable[..., None], *, patience: float = 0) -> None:
        self._function, self._patience = function, patience
        self._arguments: tuple[Any, ...] = ()
        self._is_queued = False
        self._error: BaseException | None = None

    def send(self, *arguments: Any) -> None:
        self._arguments = arguments
        if self._error is None and not self._is_queued:
            self._is_queued = True
            try:
                future = event_loop.submit(self._run)
            except RuntimeError:  # the caller is a task that an earlier attempt has left behind
                self._is_queued = False
                raise
            may_wait = self._patience and time.monotonic() > Errand._hurry_until
            if may_wait and not concurrent.futures.wait([future], self._patience).done:
                Errand._hurry_until = time.monotonic() + 20 * self._patience
        if (error := self._error) is not None:
            self._error = None
            raise error

    def _run(self) -> None:
        self._is_queued = False
        try:
            self._function(*self._arguments)
        except BaseException as error:  # noqa: BLE001  (raised by send)
            self._error = error
