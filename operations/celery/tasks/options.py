"""The options of a task's ``sekali=``, with their types."""

from collections.abc import Sequence
from datetime import timedelta
from typing import Literal, TypedDict, Unpack, cast

from locks.cache.invalidation_target import Target


class TaskOptions(TypedDict, total=False):
    """The options of ``sekali=``. Retries, time limits and schedules use Celery's own options."""

    atomic: bool
    steps: bool
    retry_failed_steps: bool
    rerun_lost: bool
    transactional: bool
    resource: str
    concurrency: int
    order: Literal["any", "fifo"]
    on_dead: Literal["continue", "block"]
    unique: str
    debounce: float | timedelta | None
    max_delay: float | timedelta | None
    expires: float | timedelta | None
    rate: str
    rate_key: str
    dependencies: Sequence[str]
    invalidates: Target | Sequence[Target]
    personal: Sequence[str]
    keep_arguments: bool | timedelta
    retention: timedelta | None
    key_retention: timedelta | None
    dead_letter_retention: timedelta | None
    critical: bool
    cancellable: bool
    queues: Sequence[str]


class Keywords(TypedDict):
    """The type of ``{"sekali": ...}``.

    It declares no key, so a type checker sees no extra keyword.

    With a plain ``dict``, the checker would assume that ``bind`` or ``base`` may be passed, and the
    task would lose its type.
    """


def task_options(**options: Unpack[TaskOptions]) -> Keywords:
    """Return ``{"sekali": options}``, to be unpacked into a task's decorator.

    With the stubs of celery-types, a type checker rejects the keyword ``sekali=``. It accepts this
    form, and checks the name and the type of each option::

        @shared_task(max_retries=5, **task_options(resource="order:{order_id}"))
        def ship(order_id: int) -> None: ...
    """
    return cast("Keywords", {"sekali": options})
