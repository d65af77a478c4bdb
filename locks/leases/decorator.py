"""The decorator ``@leased``: a lease around a whole function or Celery task."""

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from functools import wraps
from string import Formatter
from typing import Any, TypeVar

from locks.leases import jobs
from locks.leases.backends.interface import Backend
from locks.leases.lease import Lease
from sekali.annotations import signature_of

T = TypeVar("T")

#: The attribute in which a function has a mark for each of its ``@leased``. ``functools.wraps``
#: copies it to the decorators above, and so to the function that a job runs.
_MARKS = "sekali_leases"


def leased(
    key: str,
    *,
    ttl: float | timedelta,
    wait: float | timedelta = 0,
    backend: Backend | str | None = None,
    fenced: bool = True,
) -> Callable[[Callable[..., T]], Callable[..., T]]:
    """Hold a lease, and keep it renewed, while the function runs.

    If the function has a keyword-only argument ``lease``, it gets the lease there (for its
    ``fence`` and ``check()``), and callers do not pass that argument. With Celery, put this
    decorator below the one of the task::

        @app.task(autoretry_for=(LeaseHeld, LeaseUnavailable), retry_backoff=5)
        @leased("report:{report_id}", ttl=30)
        def build_report(report_id: int, *, lease: Lease) -> None: ...

    On the function of an operation or of a durable task, the lease also covers the transaction
    that Sekali opens for that job, and an operation's model arguments are read again under it.
    If a lost attempt at the same call still holds the lease, the call waits and uses no retry.

    A call raises :class:`LeaseHeld`, :class:`LeaseUnavailable`, or :class:`LeaseLost` if the
    function succeeded but the lease was lost meanwhile.

    :param key: may contain arguments of the function: ``"report:{report_id}"``
    :param ttl: as for :class:`Lease`, like the other parameters
    :raises ValueError: the TTL or the wait is not valid
    :raises TypeError: the key names an unknown argument, or the function is a generator or a
        coroutine, which would run after the lease has ended
    """
    Lease("checks-the-options", ttl=ttl, wait=wait, backend=backend)

    def decorate(function: Callable[..., T]) -> Callable[..., T]:
        if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
            raise TypeError(f"{function.__qualname__} would run after its lease has ended.")
        signature = signature_of(function)
        lease_argument = signature.parameters.get("lease")
        takes_lease = (
            lease_argument is not None and lease_argument.kind is inspect.Parameter.KEYWORD_ONLY
        )
        public_signature = signature.replace(
            parameters=[
                parameter
                for name, parameter in signature.parameters.items()
                if not (takes_lease and name == "lease")
            ]
        )
        _check_key(key, public_signature)
        mark = object()
        function_name = f"{function.__module__}.{getattr(function, '__qualname__', function)}"

        def call(lease: Lease, args: tuple[Any, ...], kwargs: dict[str, Any]) -> T:
            if takes_lease:
                return function(*args, lease=lease, **kwargs)
            return function(*args, **kwargs)

        @wraps(function)
        def run(*args: Any, **kwargs: Any) -> T:
            bound = public_signature.bind(*args, **kwargs)
            bound.apply_defaults()
            full_key = key.format(**bound.arguments)
            lease = Lease(full_key, ttl=ttl, wait=wait, backend=backend, fenced=fenced)
            lease._function_name = function_name
            job = jobs.current.get()
            # A job's function that calls itself is an ordinary function the second time.
            if job is None or mark in job.entered or mark not in getattr(job.function, _MARKS, ()):
                with lease:
                    return call(lease, args, kwargs)
            job.entered.add(mark)
            try:
                with _kept(lease, job) if job.is_in_own_transaction else lease as held:
                    return call(held, *job.with_fresh_rows(args, kwargs))
            finally:
                job.entered.remove(mark)

        setattr(run, _MARKS, (*getattr(function, _MARKS, ()), mark))
        run.__signature__ = public_signature  # type: ignore[attr-defined]
        return run

    return decorate


@contextmanager
def _kept(lease: Lease, job: jobs.Job) -> Iterator[Lease]:
    """Take the lease, and leave it to the job to release it after the commit or rollback."""
    # A decorator above ``@leased`` may call the function again, which must not wait for itself.
    kept: Lease | None = job.kept_leases.get(lease.key)
    if kept is None or not (kept.held or kept.lost):
        kept = job.kept_leases[lease.key] = lease.__enter__()
    yield kept
    # The function may have released the lease itself, which is no loss.
    if kept.lost:
        kept.check()


def _check_key(key: str, signature: inspect.Signature) -> None:
    for _, field, _, _ in Formatter().parse(key):
        if field is None:
            continue
        name = field.split(".")[0].split("[")[0]
        if name not in signature.parameters:
            raise TypeError(f"The key {key!r} names {name!r}, which is not an argument.")
