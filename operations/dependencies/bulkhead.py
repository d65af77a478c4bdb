"""Bulkheads: only a share of a worker's attempts may call one external service at once.

A slow dependency thus cannot occupy the whole worker. Each call to the dependency needs one of a
fixed number of *places*. A worker with several processes has a temporary file with one byte for
each place, and a calling process locks one byte. The kernel releases the lock when the process
ends, however it ends. The file also records when each place was taken. A worker with threads keeps
its places in memory.

Unless the dependency has ``fail_fast``, an attempt that declares it keeps one place from its start
to its end, and requests need none.

A call that finds no place waits briefly, since most calls are short. It does not wait if all
running calls have already taken longer than that, because the dependency is then slow.

The number of places is rounded up, so that a worker with two processes isn't limited to one. With
the default share, a worker with up to three processes or threads therefore has a place for each,
and only the circuit breaker protects it. For the bulkhead to help, start more processes or threads,
or separate workers for other queues.

Celery tasks have a bulkhead only if ``share`` was given. It limits only the tasks that can wait for
a place, because any other task would fail for lack of one.
"""

import fcntl
import math
import os
import socket
import struct
import tempfile
import threading
import time
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from locks.leases.side_thread import has_event_loop

#: The bytes that each dependency gets in the lock file. A running call locks one byte, so a worker
#: can't allow more simultaneous calls than this.
_STRIDE = 10_000
#: How many seconds a call waits if the limit of simultaneous calls is reached. A call to the
#: dependency that has run for longer than this counts as slow.
MAX_WAIT = 0.2
#: The default ``share`` of a dependency, for operations.
USUAL_SHARE = 0.75
_POLL_INTERVAL = 0.01
_TIME = struct.Struct("d")


class _Pool(NamedTuple):
    file: int
    size: int
    on_threads: bool
    worker: str
    runs_operations: bool


#: The size and the lock file of this worker's pool, or None outside a worker.
_pool: _Pool | None = None


def set_pool(size: int, *, on_threads: bool = False, runs_operations: bool = True) -> None:
    """Prepare a worker's bulkheads. Call this before forking, so that the children inherit them.

    :param size: how many processes or threads make attempts
    :param runs_operations: the worker reads a queue of operations
    """
    global _pool  # noqa: PLW0603
    with tempfile.TemporaryFile() as file:
        _pool = _Pool(os.dup(file.fileno()), size, on_threads, _this_process(), runs_operations)


def is_in_worker() -> bool:
    return _pool is not None


def worker() -> str:
    """Return ``host:pid`` of this worker's main process, or of this process outside a worker."""
    return _this_process() if _pool is None else _pool.worker


def _this_process() -> str:
    return f"{socket.gethostname()}:{os.getpid()}"


class Bulkhead:
    """Limits how many of this worker's processes or threads call one dependency at once.

    :param number: the dependency's number, the same in all processes of the worker
    :param share: the fraction of them that may call at once, above 0 and at most 1
    """

    def __init__(self, number: int, share: float | None) -> None:
        self._start = number * _STRIDE
        self._given_share = share
        #: Held while this process counts as one of the dependency's simultaneous callers.
        self._mine = threading.Lock()
        self._threads = _ThreadPlaces()

    @property
    def _share(self) -> float:
        return self._given_share or (USUAL_SHARE if _pool and _pool.runs_operations else 1)

    @property
    def places(self) -> int:
        """How many attempts of this worker may call the dependency at once, or 0 for no limit."""
        if _pool is None or self._share >= 1:
            return 0
        return math.ceil(round(_pool.size * self._share, 6))

    @contextmanager
    def place(
        self, holder: Hashable = None, *, is_task: bool = False, can_wait: bool = True
    ) -> Iterator[bool]:
        """Count the block as one call to the dependency. Yield False if too many are running.

        :param holder: on threads, simultaneous calls with the same holder share one place
        :param is_task: the caller is no operation
        :param can_wait: if False, a task needs no place
        """
        if _pool is None or self._share >= 1 or (is_task and not (can_wait and self._given_share)):
            yield True
            return
        if _pool.on_threads:
            with self._threads.place(holder, self.places) as has_place:
                yield has_place
            return
        file, places = _pool.file, self.places
        # A file lock belongs to the whole process. So if another thread is already calling the
        # dependency, let this call through without counting it again.
        if not self._mine.acquire(blocking=False):
            yield True
            return
        try:
            place = self._wait_for_place(file, places)
            try:
                yield place is not None
            finally:
                if place is not None:
                    fcntl.lockf(file, fcntl.LOCK_UN, 1, place)
        finally:
            self._mine.release()

    def _wait_for_place(self, file: int, places: int) -> int | None:
        deadline = time.monotonic() + MAX_WAIT
        while True:
            now, slow = time.monotonic(), True
            for place in range(self._start, self._start + places):
                try:
                    fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, place)
                except OSError:
                    slow = slow and now - _taken_at(file, place) > MAX_WAIT
                    continue
                os.pwrite(file, _TIME.pack(now), place * _TIME.size)
                return place
            if slow or now >= deadline:
                return None
            time.sleep(_POLL_INTERVAL)


class _ThreadPlaces:
    """Limits the simultaneous calls to one dependency in a worker process with threads."""

    def __init__(self) -> None:
        self._freed = threading.Condition()
        #: The attempts that are calling the dependency, the latest last. Each has the time at which
        #: it began to count against the limit, and its running calls.
        self._taken: dict[Hashable, tuple[float, set[object]]] = {}

    @contextmanager
    def place(self, holder: Hashable, places: int) -> Iterator[bool]:
        call = object()
        try:
            yield self._take(holder, call, places)
        finally:
            self._free(holder, call)

    def _take(self, holder: Hashable, call: object, places: int) -> bool:
        def has_room() -> bool:
            return holder in self._taken or len(self._taken) < places

        with self._freed:
            if not has_room():
                latest, _ = next(reversed(self._taken.values()))
                is_slow = time.monotonic() - latest > MAX_WAIT
                # Never wait in an event loop, which would block the very calls that could free a
                # place.
                if is_slow or has_event_loop() or not self._freed.wait_for(has_room, MAX_WAIT):
                    return False
            self._taken.setdefault(holder, (time.monotonic(), set()))[1].add(call)
            return True

    def _free(self, holder: Hashable, call: object) -> None:
        with self._freed:
            if holder in self._taken:
                _, calls = self._taken[holder]
                calls.discard(call)
                if not calls:
                    del self._taken[holder]
                    self._freed.notify()


def _taken_at(file: int, place: int) -> float:
    """Return when a place was taken, or the current time if that isn't written yet."""
    written = os.pread(file, _TIME.size, place * _TIME.size)
    return float(_TIME.unpack(written)[0]) if len(written) == _TIME.size else time.monotonic()
