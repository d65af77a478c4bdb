"""The deprecated attributes and arguments of ``Kind`` that its ``task`` has replaced."""

import inspect
from dataclasses import replace
from functools import wraps
from typing import Any, TypeVar

from operations.kinds.task import Task
from sekali import deprecated

T = TypeVar("T", bound=type[Any])

#: Maps each former field of ``Kind`` to its name in ``Task`` and its value for an operation.
_MOVED: dict[str, tuple[str, object]] = {
    "reruns_lost": ("reruns_lost", True),
    "parameters": ("signature", None),
    **{name: (name, None) for name in ("by_name", "doubtful_names", "edited", "renewal")},
}
_BARE_TASK = Task(
    reruns_lost=True,
    has_steps=False,
    max_retries=lambda: 0,
    members=(),
    signature=inspect.Signature,
    by_name=dict,
    by_confirmed_name=dict,
    doubtful_names=None,
    edited=dict,
    renewal=lambda *_: {},
)


def with_former_fields(cls: T) -> T:
    init = cls.__init__

    @wraps(init)
    def init_with_former_fields(kind: Any, **fields: Any) -> None:
        for old in fields.keys() & _MOVED.keys():
            (new, default), value = _MOVED[old], fields.pop(old)
            deprecated.warn(f"Kind.{old}", f"Kind.task.{new}")
            if fields.get("task") or value != default:
                fields["task"] = replace(fields.get("task") or _BARE_TASK, **{new: value})
        init(kind, **fields)

    cls.__init__ = init_with_former_fields
    for old, (new, default) in _MOVED.items():
        setattr(cls, old, _attribute(old, new, default))
    return cls


def _attribute(old: str, new: str, default: object) -> property:
    def read(kind: Any) -> Any:
        deprecated.warn(f"Kind.{old}", f"Kind.task.{new}")
        return getattr(kind.task, new, default)

    return property(read)
