"""What Celery does without a hook: groups, retries, progress, ``delay_on_commit()`` and others.

Each wrapper of a public method calls the original, and leaves other applications as they are.
"""

import json
import pickle
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, suppress
from contextvars import copy_context
from functools import cache, partial, wraps
from typing import Any

from celery import Signature, Task, group
from celery._state import pop_current_task, push_current_task
from celery.backends.base import Backend
from celery.contrib.django.task import DjangoTask
from celery.exceptions import SoftTimeLimitExceeded
from celery.result import AsyncResult
from django.db import DEFAULT_DB_ALIAS, connections, transaction
from django.db.backends.base.base import BaseDatabaseWrapper
from kombu import serialization

from locks.transactions import commit_hooks, is_in_test_case, reopened
from operations.celery.caller import (
    admitting,
    after_commit,
    call_path,
    database,
    left_out,
    results,
    rollbacks,
)
from operations.celery.caller.call import OutgoingCall
from operations.celery.caller.kept_messages import Hook
from operations.celery.calls import routes, running
from operations.celery.tasks import outcomes, selection, unawaited
from operations.errors import NotAccepting, QuotaUsedUp
from operations.middleware import chain
from operations.observability import logs
from operations.states import acceptance, plain_calls

log = logs.get_logger(__name__)

#: Stands for the state of arguments that nothing can change before their call is published.
_FINAL = object()


@cache
def install() -> None:
    _wrap(group, "apply_async", _apply_group)
    _wrap(Task, "retry", outcomes.retry)
    _wrap(Task, "update_state", _update_state)
    _wrap(Task, "apply", _apply_eagerly)
    _wrap(AsyncResult, "forget", _forget)
    _wrap(DjangoTask, "delay_on_commit", _delay_on_commit)
    _wrap(DjangoTask, "apply_async_on_commit", _apply_async_on_commit)
    _wrap(BaseDatabaseWrapper, "commit", _commit)  # Django has no hook before a commit
    _wrap(BaseDatabaseWrapper, "rollback", _roll_back)
    _wrap(BaseDatabaseWrapper, "savepoint_rollback", _roll_back)


@cache
def install_for_attempts() -> None:
    """Add the hooks that only a process which runs tasks needs."""
    from celery.app.trace import TraceInfo  # noqa: PLC0415  (it imports Celery's worker)

    _wrap(Backend, "mark_as_failure", outcomes.mark_as_failure)
    _wrap(TraceInfo, "handle_error_state", outcomes.handle_error)
    _wrap(Backend, "mark_as_done", unawaited.mark_as_done)
    for cls in {Signature, *Signature.TYPES.values()}:
        if "apply_async" in vars(cls):
            _wrap(cls, "apply_async", unawaited.send_link)


def _wrap(cls: type, name: str, wrapper: Callable[..., Any]) -> None:
    original = getattr(cls, name)

    @wraps(original)
    def method(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        return wrapper(partial(original, self, *args, **kwargs), self, args, kwargs)

    setattr(cls, name, method)


def _apply_group(original: Callable[[], Any], members: Any, _args: Any, options: Any) -> Any:
    if left_out.why_no_database():
        return original()
    is_lazy = not isinstance(members.tasks, tuple) and type(members.tasks) is not list
    with call_path.as_group(options.get("producer"), is_lazy=is_lazy):
        return original()


def _forget(original: Callable[[], Any], result: Any, _args: Any, _options: Any) -> Any:
    results.erase_copies(result)
    return original()


def _update_state(original: Callable[[], Any], task: Any, args: Any, options: Any) -> Any:
    """Show the state as the call's progress. The heartbeat stores only the latest report."""
    given = dict(zip(("task_id", "state", "meta"), args, strict=False)) | options
    if running.current.get() and (run := running.run_of(given.get("task_id") or task.request.id)):
        run.report(given.get("state"), given.get("meta"))
    return original()


def _apply_eagerly(original: Callable[[], Any], task: Any, _args: Any, options: Any) -> Any:
    left_out.report_ignored_key(task, call_path.take_own_options(dict(options)))
    return original()


def _delay_on_commit(original: Callable[[], Any], task: Any, args: Any, kwargs: Any) -> None:
    _apply_async_on_commit(original, task, (args, kwargs), {})


def _apply_async_on_commit(
    original: Callable[[], Any], task: Any, given: Any, options: Any
) -> None:
    db = connections[DEFAULT_DB_ALIAS]
    if not (db.in_atomic_block and _can_precede_commit(task, options)):
        original()
        return
    call = _CallOnCommit(task, given, options)
    if not is_in_test_case(db):
        _admit(db, call)
    elif database.transaction_takes_calls():  # no commit will come
        call.store()
    db.on_commit(call)


def _admit(db: Any, call: "_CallOnCommit") -> None:
    """Raise the call's refusal now, where its caller can catch it and go on.

    A call that may be refused is made at once, since only that tells. One with a known key, for
    example, is never refused.
    """
    admission = call.ask_for_admission()
    if admission is None:
        return
    if admission.is_refusing:
        _store_early(db, [call])
    elif quota := admission.quota():
        earlier = [each for each in _calls_on_commit(db) if each.will_share_quota(admission)]
        if admission.exceeds(quota, unstored=len(earlier)):
            _store_early(db, [*earlier, call])


def store_calls_with_ids(task_ids: Iterable[Any]) -> None:
    """Make the transaction's calls that have these task ids, so that ``revoke()`` finds them."""
    if not left_out.why_no_database():
        db, wanted = connections[DEFAULT_DB_ALIAS], set(map(str, task_ids))
        _store_early(db, [call for call in _calls_on_commit(db) if call.chosen_id() in wanted])


def _store_early(db: Any, calls: list["_CallOnCommit"]) -> None:
    if calls and database.transaction_takes_calls():
        for call in calls:
            call.store_early(db)


def _roll_back(original: Callable[[], Any], db: Any, _args: Any, _kwargs: Any) -> None:
    with rollbacks.logging_dropped(db):
        original()


def _commit(original: Callable[[], Any], db: Any, _args: Any, _kwargs: Any) -> None:
    if commit_hooks(db) and not db.in_atomic_block:
        with reopened(db):
            for hook, is_behind in _hooks_in_order(db):
                if isinstance(hook, _CallOnCommit):
                    hook.may_change = is_behind
            store_calls_on_commit(db)
            _allow_time(db)
    original()


def store_calls_on_commit(db: Any) -> None:
    """Make the calls that ``delay_on_commit()`` has registered in the open transaction."""
    calls = _calls_on_commit(db)
    if calls and database.transaction_takes_calls():
        for call in calls:
            call.store()
        for call in calls[:-1]:
            call.ignore_changes()


def _calls_on_commit(db: Any) -> list["_CallOnCommit"]:
    """Return the transaction's calls. A savepoint that rolls back has removed its hooks."""
    hooks = [hook for _, hook, _ in commit_hooks(db)]
    calls = [hook for hook in hooks if isinstance(hook, _CallOnCommit)]
    for call in calls:
        call.forget_if_rolled_back(hooks)
    return calls


def _hooks_in_order(db: Any) -> Iterator[tuple[Any, bool]]:
    """Yield each ``on_commit`` hook, and whether a hook of the project runs before it.

    Sekali's own hooks are quick, and change no arguments.
    """
    is_behind = False
    for _, hook, _ in commit_hooks(db):
        yield hook, is_behind
        if not str(getattr(hook, "__module__", "")).startswith("operations."):
            is_behind = True


def _allow_time(db: Any) -> None:
    first: list[OutgoingCall] = []
    behind: list[OutgoingCall] = []
    for hook, is_behind in _hooks_in_order(db):
        if isinstance(hook, _CallOnCommit):
            (behind if is_behind else first).extend(hook.stored())
        elif isinstance(hook, call_path.Uncommitted):
            first += hook.calls  # Celery would not have waited for any hook
    after_commit.allow_time(first)
    after_commit.allow_time(behind, is_behind_hook=True)


class _CallOnCommit:
    """The hook of a ``delay_on_commit()``. Its call is stored just before the commit.

    So the call commits with the transaction, and its times and arguments are those of the commit,
    as in Celery. If the transaction cannot take it, the hook makes the call as Celery's does.
    """

    needs_djangos_commit = True

    def __init__(self, task: Any, given: tuple[Any, ...], options: dict[str, Any]) -> None:
        self._task, self._given, self._options = task, given, options
        # By the commit, the caller may have left its tenant, and its own task may have returned.
        self._context, self._parent = copy_context(), task.app.current_worker_task
        self._request = self._parent and self._parent.request
        self._captured = json.loads(chain.capture() or "{}"), chain.default_scope()
        #: The state of the arguments with which the call was made, and their JSON.
        self._made_with: object = None
        self._json: object = None
        self._task_id: str | None = None
        self._hooks: list[Hook] = []
        self._error: Exception | None = None
        #: Whether the project's code may still run, and change the arguments, before this hook.
        self.may_change = True
        self._admission: admitting.Admission | None = None
        #: If the call was stored early, a hook that Django discards when that is rolled back.
        self._savepoint_mark: Hook | None = None

    def ask_for_admission(self) -> admitting.Admission | None:
        self._admission = admitting.ask(self._task, self._options)
        return self._admission

    def will_share_quota(self, other: admitting.Admission) -> bool:
        """Whether the call is not made yet, and has the same kind and owner."""
        if self._admission is None or self._made_with is not None:
            return False
        return (self._admission.kind, self._admission.owner) == (other.kind, other.owner)

    def chosen_id(self) -> str | None:
        """Return the task id that the caller has passed, by name or as the third argument."""
        task_id = self._options.get("task_id") or next(iter(self._given[2:]), None)
        return str(task_id) if task_id else None

    def store_early(self, db: Any) -> None:
        """Make the call before the commit, possibly in a savepoint that began after the call."""
        if self._made_with is None:
            self.store()
            self._savepoint_mark = lambda: None
            db.on_commit(self._savepoint_mark)

    def forget_if_rolled_back(self, hooks: list[Any]) -> None:
        """Let the call be made again if a savepoint has taken its row along."""
        if self._savepoint_mark and self._savepoint_mark not in hooks:
            self._forget()

    def _forget(self) -> None:
        self._made_with = self._error = self._savepoint_mark = None
        self._hooks = []

    def store(self) -> None:
        """Make the call. Its error waits until after the commit, unless it prevents the commit."""
        try:
            if self._is_made() or _is_left_to_celery(self._task, *self._given, **self._options):
                return
            self._apply_in_transaction()
        except (NotAccepting, QuotaUsedUp, SoftTimeLimitExceeded):
            self._forget()
            raise  # the transaction can be tried again, but after its commit the call would be lost
        except Exception as error:  # noqa: BLE001
            self._error = error
        if database.is_doomed():  # Celery hides the errors of signal receivers
            why = f"The call of {self._task.name} has broken the transaction."
            raise self._error or transaction.TransactionManagementError(why)

    def _apply_in_transaction(self) -> None:
        admission = self._admission
        options: dict[str, Any] = {call_path.ON_COMMIT: self._hooks.append}
        if admission and not admission.is_refusing:
            options[call_path.ADMITTED_BY] = admission.kind
        self._context.run(self._apply, options)
        if admission and admission.seq:
            for call in self.stored():
                acceptance.take_place(call.id, admission.seq)

    def ignore_changes(self) -> None:
        """Ignore what later calls did to shared arguments. Celery sends this call first."""
        if self._made_with is not None:
            self._made_with = self._context.run(self._state) if self.may_change else _FINAL

    def __call__(self) -> None:
        if not self._is_made():
            self._context.run(self._apply, {})
        elif self._error:
            raise self._error
        for hook in self._hooks:
            hook()

    def stored(self) -> Iterator[OutgoingCall]:
        for hook in self._hooks:
            yield from hook.calls if isinstance(hook, call_path.Uncommitted) else ()

    def _is_made(self) -> bool:
        """Whether the call is made. It is made again if an earlier hook has filled its list."""
        if self._made_with is None or self._is_unchanged():
            return self._made_with is not None
        write: Any = partial(database.write, self._task.app, in_outage=lambda _: None)
        call = next(self.stored(), None)
        if call and self._may_be_joined(call):
            write(partial(plain_calls.close_unique_key, call.id))
            transaction.on_commit(call_path.Uncommitted([call]))
        elif call and not write(partial(plain_calls.withdraw, [call.id])):
            reason = "Its arguments changed after it had begun or ended, or during an outage."
            log.warning("task_not_corrected", extra={"task": self._task.name, "reason": reason})
            return True
        self._forget()
        return False

    def _may_be_joined(self, call: OutgoingCall) -> bool:
        """Whether other calls may rely on the row. After the commit, any process can join it."""
        db = connections[DEFAULT_DB_ALIAS]
        is_joined = not db.in_atomic_block or any(
            hook._task_id == call.task_id and hook._made_with and hook._is_unchanged()
            for _, hook, _ in commit_hooks(db)
            if isinstance(hook, _CallOnCommit)
        )
        return is_joined and bool(call.kind.unique) and not call.has_own_key

    def _is_unchanged(self) -> bool:
        """Whether the arguments have the same state or the same JSON as when the call was made.

        The state alone changes when a cache is filled, and the JSON alone may contain the time.
        """
        if self._made_with is _FINAL:
            return True
        return self._made_with == self._state() or bool(self._json and self._json == self._encode())

    def _state(self) -> object:
        """Return a value that changes with the arguments. ``repr()`` may hide a change."""
        return self._describe(pickle.dumps) or self._encode() or self._describe(repr) or "unknown"

    def _encode(self) -> object:
        is_json = self._options.get("serializer", self._task.serializer) == "json"
        return self._describe(partial(serialization.dumps, serializer="json")) if is_json else None

    def _describe(self, dump: Callable[[Any], object]) -> object:
        with suppress(Exception):
            return dump((self._given[:2], self._options.get("args"), self._options.get("kwargs")))
        return None

    def _note_arguments(self) -> None:
        if self.may_change:
            self._json = self._encode()
            self._made_with = self._state()
        else:
            self._made_with = _FINAL

    def _apply(self, more: dict[str, Any]) -> None:
        with chain.inheriting(*self._captured), ExitStack() as stack:
            stack.callback(self._note_arguments)  # last, since a signal's receiver may change them
            if self._parent:
                push_current_task(self._parent)
                stack.callback(pop_current_task)
                self._parent.request_stack.push(self._request)
                stack.callback(self._parent.pop_request)
            result = self._task.apply_async(*self._given, **self._options | more)
            self._task_id = getattr(result, "id", None)  # a test's stub may return None


def _can_precede_commit(task: Any, options: dict[str, Any]) -> bool:
    """Whether calling the task does nothing that a rollback would leave behind."""
    if not selection.is_durable(task) or task.app.conf.task_always_eager:
        return False
    names_broker = options.get("connection") or options.get("producer")
    is_wrapped = _is_patched(task) or selection.wrapper_of_calls(task)
    return not (names_broker or is_wrapped or left_out.why_without_store(task.app))


def _is_left_to_celery(
    task: Any, /, args: Any = None, kwargs: Any = None, *_: Any, **options: Any
) -> bool:
    """Whether a ``DurableTask`` would publish this call at once, because of its route."""
    if selection.runs_on_celery_worker(task):
        return False
    routed = routes.of_call(task, options, args, kwargs)
    return bool(left_out.why_not_on_sekali_worker(task, routed))


def _is_patched(task: Any) -> bool:
    """Whether a test has replaced a method that sends the task.

    Such a test expects the method to be called only after the commit.
    """
    app = selection.app_of(task)
    ways = task.delay, task.apply_async, Task.apply_async, app.send_task, type(app).send_task
    is_mocked = any(hasattr(way, "mock_calls") for way in ways)
    return is_mocked or bool(vars(task).keys() & {"delay", "apply_async"})
