"""A service outside of the platform, and the rules for calls to it."""

import secrets
import threading
import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress

from billiard.exceptions import SoftTimeLimitExceeded

from operations.dependencies import bulkhead, deprecated
from operations.dependencies.bulkhead import Bulkhead
from operations.dependencies.calling_attempt import current, running
from operations.dependencies.circuit_breaker import BreakerPolicy, BreakerState, Decision
from operations.dependencies.circuit_breaker_local import LocalBreaker
from operations.dependencies.circuit_breaker_shared import SharedBreaker, SharedStateUnavailable
from operations.dependencies.deadline import within
from operations.dependencies.deferral_delay import delay_after_full_bulkhead, delay_until_allowed
from operations.dependencies.retry_budget import RetryBudget
from operations.dependencies.status import DependencyStatus, status_from
from operations.dependencies.uncounted_errors import UncountedErrors
from operations.errors import DependencyError, NotReady, Refused
from operations.observability import logs, traces
from operations.observability.traces import Span
from sekali.conf import conf
from sekali.deprecated import renamed
from sekali.in_memory import is_in_memory
from sekali.names import name_of

log = logs.get_logger(__name__)

#: Seconds for which :meth:`Dependency.breaker_state` keeps its answer.
STATE_TTL = 0.5

_REASONS = {
    "open": "The circuit breaker of {0} is open, since calls to it fail.",
    "recovering": "{0} is recovering; only some calls are allowed.",
    "retry_budget": "Too many of the calls to {0} are retries already.",
}

_registered: dict[str, "Dependency"] = {}


class Dependency:
    """Make every request to the service inside :meth:`call`::

        with payments.call():
            response = ...

    The request failed if it raises :class:`DependencyError` or one of ``failures``, or if a soft
    time limit ends it. The service responded if the block ends normally, or raises
    :class:`Refused`, :class:`NotReady` or one of ``answers``. Other exceptions say nothing about
    the service. After ten of those in a row, a process logs the warning ``errors_not_counted``,
    once.

    :param name: as in the option ``dependencies``; each name may be used once
    :param connect_timeout: seconds that the client may take to connect
    :param total_timeout: seconds that a request may take. A
        :class:`~operations.dependencies.http_client.BoundedClient` ends its requests in time
    :param failures: exceptions by which the client reports an outage, such as ``httpx.HTTPError``.
        They reach the caller unchanged, so also list them in ``autoretry_for``. An exception
        counts as a response if its ``response.status_code`` is a 4xx other than 408 or 429
    :param answers: exceptions by which the client reports a response of the service. An exception
        that matches both lists counts as a response
    :param share: part of a worker's processes, or of each process's threads, that may call at once;
        above 0 and at most 1, rounded up. The default is 0.75 on ``sekali_worker``, and no limit on
        ``celery worker``
    """

    def __init__(
        self,
        name: str,
        *,
        connect_timeout: float,
        total_timeout: float,
        failures: Sequence[type[Exception]] = (),
        answers: Sequence[type[Exception]] = (),
        breaker: BreakerPolicy | None = None,
        budget: RetryBudget | None = None,
        share: float | None = None,
    ) -> None:
        name = name_of(name)
        if name in _registered:
            raise ValueError(f"A dependency named {name!r} already exists.")
        is_share_valid = share is None or 0 < share <= 1
        if not is_share_valid or not 0 < connect_timeout <= total_timeout:
            raise ValueError(f"Dependency {name!r}: a share or a time-out is out of range.")
        if not _are_exception_classes(failures):
            raise TypeError(f"Dependency {name!r}: failures must be a list of exception classes.")
        self.name = name
        self.connect_timeout = connect_timeout
        self.total_timeout = total_timeout
        self._answers: tuple[type[Exception], ...] = (Refused, NotReady, *answers)
        self._failures = tuple(failures)
        self._uncounted_errors = UncountedErrors(name)
        policy, budget = breaker or BreakerPolicy(), budget or RetryBudget()
        # A probe's timeout is longer than any call, so that two probes never run at once.
        probe_timeout = 1.5 * total_timeout + 2
        self._window = policy.window
        self._shared_breaker = SharedBreaker(name, policy, budget, probe_timeout)
        self._local_breaker = LocalBreaker(policy, budget, probe_timeout)
        self._bulkhead = Bulkhead(len(_registered), share)
        self._lock = threading.Lock()
        #: The cache of ``breaker_state()``: the time of the last read, and its result.
        self._state_read: tuple[float, BreakerState] = (float("-inf"), BreakerState("closed"))
        _registered[name] = self

    @contextmanager
    def call(self) -> Iterator[None]:
        """Make one request inside the block.

        :raises NotReady: the request may not be made now
        """
        attempt = current()
        # All threads of one attempt count as one caller against the limit on simultaneous calls
        # (the bulkhead), so they can't lock each other out.
        with self._bulkhead.place(running(), can_wait=attempt.can_wait) as has_place:
            if not has_place:
                raise self._full_bulkhead()
            call_id = secrets.token_hex(8)
            is_first = self.name not in attempt.counted
            decision = self._admit(call_id, first=is_first, retry=attempt.retry)
            if not decision.allowed:
                raise self._not_allowed(decision, attempt.waited, attempt.declares(self.name))
            attempt.counted.add(self.name)
            result, retry_after, began = "none", 0.0, time.monotonic()
            try:
                with traces.recorded(Span("call", self.name)), within(self.total_timeout):
                    yield
                result = "ok"
            except self._answers:
                result = "ok"
                raise
            except DependencyError as error:
                result, retry_after = "bad", error.retry_after
                raise
            except SoftTimeLimitExceeded as error:
                result = "bad"
                error.dependency = self.name
                raise
            except self._failures as error:
                result = "ok" if _rejects_one_request(error) else "bad"
                raise
            except Exception as error:
                self._uncounted_errors.add(error)
                raise
            finally:
                if result != "none":
                    self._uncounted_errors.reset()
                attempt.note(self.name, result, since=began)
                self._record_result(call_id, result, retry_after)

    def breaker_state(self) -> BreakerState:
        """Return the circuit breaker's state, which may be up to half a second old."""
        now = time.monotonic()
        with self._lock:
            read_at, state = self._state_read
            if now - read_at < STATE_TTL:
                return state
        try:
            state = self._shared_breaker.read_state()
        except SharedStateUnavailable:
            state = self._local_breaker.read_state()
        with self._lock:
            self._state_read = now, state
        return state

    def status(self) -> DependencyStatus:
        """Return the dependency's statistics, from all processes together.

        :raises SharedStateUnavailable: the server of the shared state does not respond
        """
        breaker = self._local_breaker if is_in_memory(conf.LOCKS_URL) else self._shared_breaker
        return status_from(self.name, breaker.read_statistics(), self._window)

    look = deprecated.look
    state = renamed("state", "status")

    def refusal(self, waited: float) -> NotReady | None:
        """Find out, before an attempt starts, whether a call would be rejected now.

        Like a real call, this may wait briefly for a place in the bulkhead.

        :param waited: seconds since the work was first deferred
        :returns: the error that :meth:`call` would raise, or None if a call is probably allowed
        """
        state = self.breaker_state()
        if state.state == "open":
            return self._not_allowed(Decision("open", state.wait, state.shared), waited)
        with self._bulkhead.place(running() or object()) as has_place:
            return None if has_place else self._full_bulkhead()

    def _full_bulkhead(self) -> NotReady:
        reason = f"As many attempts of this worker call {self.name} as may do so at once."
        error = self._not_ready(delay_after_full_bulkhead(), reason)
        error.waits_for_share = True
        return error

    def _not_allowed(self, decision: Decision, waited: float, is_declared: bool = True) -> NotReady:
        # ``paced`` means that the dispatcher holds the work back until calls are allowed. It does
        # so only for tasks and operations that declare the dependency. It can't apply the retry
        # budget, since it doesn't know which attempts will be retries.
        paced = is_declared and decision.shared and decision.verdict != "retry_budget"
        delay = delay_until_allowed(decision.wait, waited, paced=paced)
        reason = _REASONS[decision.verdict].format(self.name)
        return self._not_ready(delay, reason)

    def _not_ready(self, delay: float, reason: str) -> NotReady:
        error = NotReady(delay, reason, dependency=self.name)
        error.is_imposed = True
        return error

    def _admit(self, call_id: str, *, first: bool, retry: bool) -> Decision:
        places, worker = self._bulkhead.places, bulkhead.worker()
        try:
            return self._shared_breaker.admit(
                call_id, first=first, retry=retry, places=places, worker=worker
            )
        except SharedStateUnavailable:
            return self._local_breaker.admit(call_id, first=first, retry=retry)

    def _record_result(self, call_id: str, result: str, retry_after: float) -> None:
        # The local breaker learns every result, since it decides when the shared one cannot.
        changed = self._local_breaker.record_result(call_id, result, retry_after=retry_after)
        places, worker = self._bulkhead.places, bulkhead.worker()
        with suppress(SharedStateUnavailable):
            changed = self._shared_breaker.record_result(
                call_id, result, retry_after=retry_after, places=places, worker=worker
            )
        if changed:
            log.warning("circuit_breaker_changed", extra={"dependency": self.name, "to": changed})


def _rejects_one_request(error: Exception) -> bool:
    """Whether the error carries an HTTP response that blames the request, such as a 404.

    httpx and requests raise the same class for a 404 as for a 503. If both counted as failures, a
    few calls with bad input or one customer's expired token would stop all requests to a healthy
    service.
    """
    status = getattr(getattr(error, "response", None), "status_code", None)
    return status in range(400, 500) and status not in (408, 429)


def _are_exception_classes(given: object) -> bool:
    return isinstance(given, Collection) and all(
        isinstance(each, type) and issubclass(each, BaseException) for each in given
    )


def registered(names: Iterable[str]) -> list[Dependency]:
    """Return the dependencies with these names, skipping names without a :class:`Dependency`."""
    return [_registered[name] for name in names if name in _registered]


def names() -> list[str]:
    """Return the sorted names of the dependencies that this process has declared."""
    return sorted(_registered)


def list_statuses() -> list[DependencyStatus]:
    """The status of every dependency of this process, by name.

    Takes about ``LOCKS_TIMEOUT`` at most when the server of the shared state is down.

    :raises SharedStateUnavailable: that server does not answer
    """
    return [_registered[name].status() for name in names()]
