"""Watches an attempt's mail, HTTP requests, mocks, calls of tasks, leases and sleeps."""

import inspect
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from celery import Task, signals
from django.core.mail.backends.locmem import EmailBackend
from django.db import connections

from locks import Lease
from operations.testing.faults import effects
from operations.testing.faults.hooks import (
    SEKALI,
    Hook,
    frames_in_attempt,
    hooked,
    replaced,
    sites_of,
)
from operations.testing.faults.run import Run
from operations.testing.faults.stand_ins import StandIn

_CALLS = ("delay", "apply_async", "delay_on_commit", "apply_async_on_commit")
#: httpx calls this method after a client's ``Auth``, and between its hooks.
_CLIENTS = ("requests", "Session", "send"), ("httpx", "Client", "_send_single_request")
_CLOCKS_AND_CHANCE = ("time", "datetime", "random", "uuid")
_NOT_OUTSIDE = (*_CLOCKS_AND_CHANCE, "logging", "django.utils", "django.conf", *SEKALI)


class Outside:
    def __init__(self, run: Run) -> None:
        self._run = run
        #: The answers that the struck call has got, by the request and how often it was made.
        self._answers: dict[Any, Any] = {}

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Watch one attempt. These hooks go on top of the test's own, such as requests-mock's."""
        hooks: list[Hook] = [
            (EmailBackend, "send_messages", self._send_mail),
            (Lease, "acquire", self._take_lease),
            (Lease, "__enter__", self._take_lease),
            (time, "sleep", self._sleep),
        ]
        for library, client, method in _CLIENTS:
            cls: Any = getattr(sys.modules.get(library), client, None)
            if inspect.isfunction(getattr(cls, method, None)):
                hooks.append((cls, method, partial(self._send_http, library)))
        signals.after_task_publish.connect(self._stored, weak=False, dispatch_uid=__name__)
        try:
            with hooked(hooks):
                yield
        finally:
            signals.after_task_publish.disconnect(dispatch_uid=__name__)

    def call_stand_in(self, stand_in: StandIn, send: partial[Any], is_scripted: bool) -> Any:
        run, name = self._run, stand_in.names[0]
        if not (attempt := run.watched()):
            return send()
        method, owner = name.rpartition(".")[2], stand_in.owner
        home = str(getattr(stand_in.original, "__module__", None) or getattr(owner, "__name__", ""))
        if isinstance(owner, Task) or (inspect.isclass(owner) and issubclass(owner, Task)):
            if method == "retry" and run.victim:
                run.give_up("retry() is a mock")
            if method in _CALLS:
                self._note_call(getattr(owner, "name", None) or name, is_mocked=True)
                return send()
        # A mock of a lock keeps nobody out.
        is_lock = method in ("__enter__", "acquire") and not home.startswith(("requests", "httpx"))
        attempt.is_locked |= is_lock or home.startswith(("redis", "django.core.cache", "locks"))
        patterns = stand_in.matches(run.declared)
        request = effects.of_stand_in(
            name, stand_in.original, send.args, send.keywords, is_declared=bool(patterns)
        )
        run.tally.used_patterns.update(patterns)
        if request.via == "unknown":
            is_local = f"{home}.".startswith(tuple(f"{each}." for each in _NOT_OUTSIDE))
            if is_local or method.startswith("__") or inspect.isclass(stand_in.original):
                return send()
            if attempt.kind and (stand_in.original or "()" not in name):
                run.tally.mocks.add(name)
            if not is_scripted:  # it may be a spy, whose function does more
                run.finish(run.note("request", name, request))
                return send()
        return self._request(request, send, is_scripted=is_scripted)

    def _send_mail(self, send: Any, backend: Any, messages: Any) -> Any:
        if not self._run.watched():
            return send(backend, messages)
        # Django 6.1 warns when its own backends are asked, and keeps the value under another name.
        is_silent = any(map(vars(backend).get, ("fail_silently", "_fail_silently")))
        count = 0
        for each in messages:
            values = {"to": each.recipients(), "subject": str(each.subject), "body": str(each.body)}
            request = effects.of_mail(values, fails_silently=is_silent)
            count += self._request(request, partial(send, backend, [each]), is_scripted=True)
        return count

    def _send_http(self, library: str, send: Any, client: Any, request: Any, **options: Any) -> Any:
        call = partial(send, client, request, **options)
        if not self._run.watched():
            return call()
        with replaced(request, "hooks", {}):  # those of requests must also get a simulated response
            response = self._request(effects.of_prepared(library, request), call, is_scripted=True)
        if library == "httpx":
            return response
        options.pop("allow_redirects", None)
        dispatch = sys.modules["requests.hooks"].dispatch_hook
        return dispatch("response", request.hooks, response, **options)

    def _request(self, request: effects.Request, send: Any, *, is_scripted: bool) -> Any:
        run = self._run
        event = run.note("request", request.subject, request)
        answer = partial(self._answer, request, send, is_repeatable=is_scripted or event.is_effect)
        try:
            if run.fault and run.victim and run.now and run.now.id == run.victim.id:
                result = run.fault.intercept(run, event, answer, frames_in_attempt())
            else:
                result = answer()
        except Exception:
            event.has_failed = True
            raise
        status = getattr(result, "status_code", None) if request.is_http else None
        event.has_failed |= isinstance(status, int) and status >= 400
        run.finish(event)
        return result

    def _answer(self, request: effects.Request, send: Any, *, is_repeatable: bool) -> Any:
        """Ask the stand-in. A repeat gets the first answer, since a test provides only that one."""
        run, attempt = self._run, self._run.now
        assert attempt is not None
        same = request.name, request.key or str(request.values)
        attempt.visits[same] += 1
        is_involved = is_repeatable and run.is_involved(attempt)
        if is_involved and (same, attempt.visits[same]) in self._answers:
            return self._answers[same, attempt.visits[same]]
        try:
            with run.unwatched():
                answer = send()
        except Exception as error:
            is_used_up = isinstance(error, StopIteration) or isinstance(
                error.__cause__, StopIteration
            )
            if run.victim and is_used_up and request.name in self._answers:
                return self._answers[request.name]
            if run.victim:
                run.doubt = "a mock has no answer for what follows the fault"
            raise
        if is_involved:
            self._answers[request.name] = self._answers[same, attempt.visits[same]] = answer
        return answer

    def _stored(self, sender: str, headers: Any = None, **_: Any) -> None:
        is_retry = (headers or {}).get("retries")
        if not is_retry and self._run.watched() and sites_of(frames_in_attempt()):
            self._note_call(sender, is_mocked=False)

    def _note_call(self, name: str, *, is_mocked: bool) -> None:
        run, db = self._run, connections["default"]
        assert run.now is not None
        run.note("call", name).is_mocked = is_mocked
        if not run.now.transactions.note_change(db):
            run.now.transactions.after_commit(db)

    def _take_lease(self, take: Any, lease: Any) -> Any:
        if not (attempt := self._run.watched()):
            return take(lease)
        attempt.leases.append(lease)
        with self._run.unwatched():
            return take(lease)

    def _sleep(self, sleep: Any, seconds: float) -> None:
        if attempt := self._run.watched():
            attempt.has_slept = True
            self._run.sleep(attempt, seconds)
        else:
            sleep(seconds)
