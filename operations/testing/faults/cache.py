"""Gives each extra run an empty Django cache, watches its use, and lets time pass for it."""

import datetime as dt
import math
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Any

from django.core.cache import caches
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.cache.backends.dummy import DummyCache
from django.utils import timezone

from operations.testing.faults.hooks import hooked, replaced
from operations.testing.faults.run import Run
from sekali.annotations import signature_of

_METHODS = ("get", "has_key", "add", "set", "incr", "decr", "delete")


class Caches:
    def __init__(self, run: Run) -> None:
        self._run = run
        #: When each written key expires, in the seconds that the run has skipped.
        self._ends: dict[tuple[Any, Any], float] = {}

    @contextmanager
    def isolated(self) -> Iterator[None]:
        """Use a new key prefix, so that no run finds or changes the keys of another run."""
        tag = uuid.uuid4().hex[:8]
        prefix = property(
            lambda cache: f"{vars(cache)['key_prefix']}{tag}",
            lambda cache, value: vars(cache).update(key_prefix=value.removesuffix(tag)),
        )
        with replaced(BaseCache, "key_prefix", prefix):
            try:
                yield
            finally:
                with suppress(Exception):  # a cache in the database is gone by now
                    self._expire(math.inf)

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Watch one attempt. The time that was skipped before the attempt applies to it."""
        run, real = self._run, timezone.datetime  # type: ignore[attr-defined]
        self._expire(run.skipped)
        backends = {type(cache) for cache in caches.all()}
        hooks = [(each, name, partial(self._use, name)) for each in backends for name in _METHODS]
        with ExitStack() as stack:
            stack.enter_context(hooked(hooks))
            if run.moves_clock and run.skipped:
                now = staticmethod(lambda tz=None: real.now(tz) + dt.timedelta(0, run.skipped))
                later = type("datetime", (real,), {"now": now})
                stack.enter_context(replaced(timezone, "datetime", later))
            yield

    def _expire(self, now: float) -> None:
        for (cache, key), end in list(self._ends.items()):
            if end <= now:
                del self._ends[cache, key]
                cache.delete(key)

    def _use(self, name: str, use: Any, cache: Any, key: Any, *args: Any, **kwargs: Any) -> Any:
        run = self._run
        if not (attempt := run.watched()):
            return use(cache, key, *args, **kwargs)
        with run.unwatched():
            self._expire(run.skipped)
            result = use(cache, key, *args, **kwargs)
        if name == "set" or (name == "add" and result):
            given = signature_of(use).bind(cache, key, *args, **kwargs).arguments
            timeout = given.get("timeout", DEFAULT_TIMEOUT)
            timeout = cache.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
            self._ends[cache, key] = math.inf if timeout is None else run.skipped + timeout
        if isinstance(cache, DummyCache):  # the real cache might have kept a second call out
            attempt.is_locked = True
        run.finish(run.note("read" if name in ("get", "has_key") else "cache", "the cache"))
        return result
