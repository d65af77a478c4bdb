"""Lets a worker store a link or a chord's body whose task only newer code has.

The process that builds a canvas marks each signature whose calls it stores. A worker that lacks a
marked task stores the call for a *placeholder*, and the call waits for a worker that has the task.
"""

from collections.abc import Mapping
from dataclasses import replace
from functools import cache, cached_property
from typing import Any

from celery import Task

from operations.celery.calls import addresses, signatures
from operations.celery.tasks import declaration, discovery, durability
from operations.definitions import Kind
from operations.formats import celery_kinds

#: The option that marks a signature. Its value is the deployment that stores the task's calls.
MARK = "sekali_stored_by"


def mark_signatures(app: Any, name: str, args: Any, options: Mapping[str, Any]) -> None:
    """Mark the signatures that a call carries, if this process stores their tasks' calls."""
    carried = signatures.carried_by(options)
    if name == "celery.chord_unlock" and args:
        carried += signatures.listed(args)  # the chord's body
    if not carried:
        return
    deployment = addresses.deployment_of(app)
    for signature in signatures.single_calls_in(carried):
        task = discovery.find(app, signature["task"])
        if task is not None and durability.is_durable(task):
            signature["options"][MARK] = deployment


def is_marked(app: Any, options: Mapping[str, Any]) -> bool:
    """Return whether this deployment has marked the signature with these options.

    Another service must not store the call, since none of its workers will get the task.
    """
    return MARK in options and options[MARK] == addresses.deployment_of(app)


class Placeholder(Task):
    """Takes the place of a missing task while a call is stored. It is never registered or run.

    The call is like one that was stored before its task got options such as ``resource``.
    """

    def run(self, *args: Any, **kwargs: Any) -> None:
        raise NotImplementedError

    @cached_property
    def sekali_kind(self) -> Kind:
        # This built-in task takes any arguments, and has only the options of ``make_durable()``.
        usual = declaration.kind_of(self.app.tasks["celery.accumulate"])
        return replace(usual, name=celery_kinds.of_task(self.name))


@cache
def placeholder(app: Any, name: str) -> Any:
    cls: Any = type(Placeholder.__name__, (Placeholder,), {"name": name})
    cls.bind(app)
    return cls()
