"""Makes ``app.control.revoke()`` cancel operations, which no broadcast would reach."""

from typing import Any

from celery.utils.imports import symbol_by_name

from operations.celery import results


class _Cancelling:
    def revoke(self, task_id: Any, *args: Any, **options: Any) -> Any:
        ids = task_id if isinstance(task_id, list | tuple | set) else [task_id]
        others = [id for id in ids if not results.cancel(id)]
        if len(others) < len(ids):
            if not others:
                return None
            task_id = others
        return super().revoke(task_id, *args, **options)  # type: ignore[misc]


def extend_control(app: Any) -> None:
    control = symbol_by_name(app.control_cls)
    if not issubclass(control, _Cancelling):
        app.control_cls = type(control.__name__, (_Cancelling, control), {})
        vars(app).pop("control", None)  # Celery caches the instance
