"""Processes that occupy places of a bulkhead, as the children of a worker do."""

import multiprocessing
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from operations.dependencies import Dependency, bulkhead


@contextmanager
def a_pool(size: int, *, on_threads: bool = False) -> Iterator[None]:
    """Make this process part of a worker with so many processes or threads."""
    before = bulkhead._pool
    bulkhead.set_pool(size, on_threads=on_threads)
    try:
        yield
    finally:
        bulkhead._pool = before


@contextmanager
def holders(dependency: Dependency, count: int) -> Iterator[int]:
    """Other processes try to occupy a place during the block. Yields how many got one."""
    context = multiprocessing.get_context("fork")
    answers, release = context.SimpleQueue(), context.Event()
    children = [
        context.Process(target=_hold, args=(dependency, answers, release)) for _ in range(count)
    ]
    for child in children:
        child.start()
    try:
        yield sum(answers.get() for _ in children)
    finally:
        release.set()
        for child in children:
            child.join(120)
            if child.is_alive():
                child.kill()


@contextmanager
def a_full_bulkhead(dependency: Dependency) -> Iterator[None]:
    """Other processes of the worker occupy all places."""
    with a_pool(4), holders(dependency, 3) as held:
        assert held == 3
        yield


def _hold(dependency: Dependency, answers: Any, release: Any) -> None:
    # If the parent was calling at the fork, the child would believe that it has a place.
    dependency._bulkhead._mine = threading.Lock()
    with dependency._bulkhead.place() as place:
        answers.put(bool(place))
        release.wait(300)
