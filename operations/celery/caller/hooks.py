"""What Celery does without a hook: groups, retries, ``delay_on_commit()`` and ``forget()``.

Each wrapper of a public method calls the original, and leaves other applications as they are.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial, wraps
from typing import Any

from celery import Task, group
from celery.contrib.django.task import DjangoTask
from celery.exceptions import TaskPredicate
from celery.result import AsyncResult
from django.db.backends.base.base import BaseDatabaseWrapper
from kombu.exceptions import EncodeError

from operations.celery.caller import call_path, database, left_out, results
from operations.celery.calls import routes
from operations.celery.tasks import running, selection
from operations.errors import KeyReused


@cache
def install() -> None:
    _wrap(group, "apply_async", _apply_group)
    _wrap(Task, "retry", _retry)
    _wrap(AsyncResult, "forget", _forget)
    _wrap(DjangoTask, "delay_on_commit", _delay_on_commit)
    _wrap(DjangoTask, "apply_async_on_commit", _apply_async_on_commit)
    _wrap(BaseDatabaseWrapper, "commit", _commit)  # Django has no hook before a commit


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


def _retry(original: Callable[[], Any], task: Any, args: Any, options: Any) -> Any:
    if (run := running.run_of(task.request.id)) is None:
        return original()
    given = dict(zip(("args", "kwargs", "exc", "throw"), args, strict=False)) | options
    run.goes_on_after_retry = not given.get("throw", True)
    try:
        return original()
    except Exception as error:
        if not isinstance(error, TaskPredicate):
            run.gave_up_with = error
        raise
    finally:
        run.goes_on_after_retry = False


def _delay_on_commit(original: Callable[[], Any], task: Any, args: Any, kwargs: Any) -> None:
    _apply_async_on_commit(original, task, (args, kwargs), {})


def _apply_async_on_commit(
    original: Callable[[], Any], task: Any, given: Any, options: Any
) -> None:
    """Store the call now if that is possible. Otherwise Celery makes it after the commit."""
    named = dict(zip(("args", "kwargs"), given, strict=False)) | options
    if _is_stored_in_transaction(task, **named):
        arguments = named.get("args"), named.get("kwargs")
        # Arguments that are wrong now may be right at the commit, where Celery would judge them.
        with suppress(EncodeError, TypeError, KeyReused):
            task.apply_async(*given, **options | {call_path.ON_COMMIT: arguments})
            return
    original()


def _commit(original: Callable[[], Any], db: Any, _args: Any, _kwargs: Any) -> None:
    call_path.before_commit(db)
    original()


def _is_stored_in_transaction(
    task: Any, /, args: Any = None, kwargs: Any = None, **options: Any
) -> bool:
    """Whether calling the task now does nothing that a rollback would leave behind."""
    if not selection.is_durable(task) or task.app.conf.task_always_eager:
        return False
    names_broker = options.get("connection") or options.get("producer")
    if _is_patched(task) or names_broker or selection.wrapper_of_calls(task):
        return False
    if selection.options_of(task).get("unique") and _has_container(args, kwargs):
        return False  # which call it joins may depend on what is added before the commit
    if not selection.is_relayed(task):
        routed = routes.of_call(task, options, args, kwargs)
        if left_out.why_not_on_sekali_worker(task, routed):
            return False
    return not left_out.why_without_store(task.app) and database.transaction_takes_calls()


def _has_container(args: Any, kwargs: Any) -> bool:
    values = *(args or ()), *(kwargs or {}).values()
    return any(isinstance(value, list | dict | set) for value in values)


def _is_patched(task: Any) -> bool:
    """Whether a test has replaced a method that sends the task.

    Such a test expects the method to be called only after the commit.
    """
    app = selection.app_of(task)
    ways = task.delay, task.apply_async, Task.apply_async, app.send_task, type(app).send_task
    is_mocked = any(hasattr(way, "mock_calls") for way in ways)
    return is_mocked or bool(vars(task).keys() & {"delay", "apply_async"})
