"""What Celery does above ``send_task()`` without a hook: groups, retries and ``delay_on_commit()``.

Each wrapper of a public method calls the original, and leaves other applications as they are.
"""

from collections.abc import Callable
from functools import cache, partial, wraps
from typing import Any

from celery import Task, group
from celery.contrib.django.task import DjangoTask
from celery.exceptions import TaskPredicate

from operations.celery.caller import borrowing, groups, left_out, sending, storing
from operations.celery.calls import routes
from operations.celery.tasks import running, selection


@cache
def install() -> None:
    _wrap(group, "apply_async", _apply_group)
    _wrap(Task, "retry", _retry)
    _wrap(DjangoTask, "delay_on_commit", _delay_on_commit)
    _wrap(DjangoTask, "apply_async_on_commit", _apply_async_on_commit)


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
    with groups.collecting(options.get("producer"), is_lazy=is_lazy):
        return original()


def _retry(original: Callable[[], Any], task: Any, args: Any, options: Any) -> Any:
    given = dict(zip(("args", "kwargs", "exc", "throw"), args, strict=False)) | options
    token = storing.task_goes_on.set(not given.get("throw", True))
    try:
        return original()
    except Exception as error:
        if (run := running.run_of(task.request.id)) and not isinstance(error, TaskPredicate):
            run.gave_up_with = error
        raise
    finally:
        storing.task_goes_on.reset(token)


def _delay_on_commit(original: Callable[[], Any], task: Any, args: Any, kwargs: Any) -> None:
    if _is_stored_in_transaction(task, args, kwargs):
        with sending.not_before_commit():
            task.delay(*args, **kwargs)
    else:
        original()


def _apply_async_on_commit(original: Callable[[], Any], task: Any, args: Any, options: Any) -> None:
    if _is_stored_in_transaction(task, *args[:2], **options):
        with sending.not_before_commit():
            task.apply_async(*args, **options)
    else:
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
    if not selection.is_relayed(task):
        routed = routes.of_call(task, options, args, kwargs)
        if left_out.why_not_on_sekali_worker(task, routed):
            return False
    return not left_out.why_without_store(task.app) and borrowing.transaction_takes_calls()


def _is_patched(task: Any) -> bool:
    """A test that has replaced a way of sending expects it to be called only after the commit."""
    app = selection.app_of(task)
    ways = task.delay, task.apply_async, Task.apply_async, app.send_task, type(app).send_task
    is_mocked = any(hasattr(way, "mock_calls") for way in ways)
    return is_mocked or bool(vars(task).keys() & {"delay", "apply_async"})
