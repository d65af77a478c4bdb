"""What is stored for a call: the message that Celery would have published."""

import hashlib
import re
import uuid
from collections.abc import Mapping
from datetime import datetime
from typing import Any

from celery import signals
from celery.utils.functional import maybe_list
from celery.utils.time import maybe_iso8601, maybe_make_aware
from django.db import connection

from operations.celery import codec, declaration, left_out

#: Options of ``apply_async`` that Celery puts into the message as they are.
_PASSED_ON = (
    *("countdown", "eta", "expires", "group_id", "group_index", "retries", "chain", "shadow"),
    *("root_id", "parent_id", "ignore_result", "argsrepr", "kwargsrepr", "origin"),
    *("replaced_task_nesting", "stamped_headers", "time_limit", "soft_time_limit"),
)


def why_left_to_celery(task: Any, options: Mapping[str, Any]) -> str:
    """Why this call cannot be an operation; empty if it can."""
    queue = options["queue"]
    if declaration.is_incompatible_library(task):
        return f"its library serializes it with {task.serializer}"
    if connection.vendor != "postgresql":
        return "the default database is not PostgreSQL"
    if options.get("chord"):
        return "it is in the header of a chord"
    if options.get("connection"):
        return "it names a broker connection"
    if options.get("serializer", task.serializer) != task.serializer:
        return "it has its own serializer"
    for index, name in enumerate(("time_limit", "soft_time_limit")):
        if options.get(name) and options[name] != declaration.time_limits(task)[index]:
            return "it has its own time limit"
    if queue is None:
        return "it is routed to an exchange"
    if declaration.kind_of(task, queue) is None:
        return f"the task lacks sekali={{'queues': [{queue!r}]}}"
    return ""


class Call:
    """A message, after the receivers of ``before_task_publish`` have seen it."""

    def __init__(
        self, task: Any, id: str, args: Any, kwargs: Any, options: Mapping[str, Any]
    ) -> None:
        app, self.task, self.queue = task.app, task, options["queue"]
        self.priority = options.get("priority")
        passed = (*_PASSED_ON, *options.get("stamped_headers", ()))
        given = {name: options[name] for name in passed if name in options}
        if parent := app.current_worker_task:
            given.setdefault("root_id", parent.request.root_id or parent.request.id)
            given.setdefault("parent_id", parent.request.id)
            if app.conf.task_inherit_parent_priority and self.priority is None:
                self.priority = (parent.request.delivery_info or {}).get("priority")
        self.headers, self.properties, self.body, _ = app.amqp.as_task_v2(
            id,
            task.name,
            args,
            kwargs,
            callbacks=maybe_list(options.get("link")),
            errbacks=maybe_list(options.get("link_error")),
            reply_to=options.get("reply_to") or app.thread_oid,
            **given,
        )
        self.headers.update(options.get("headers") or {})
        self._reprs = {"argsrepr", "kwargsrepr"} - options.keys()
        self._send(
            signals.before_task_publish, declare=[], properties=self.properties, retry_policy=None
        )

    def announce(self) -> None:
        with left_out.accounted_for():
            self._send(signals.after_task_publish)

    def _send(self, signal: Any, **more: Any) -> None:
        if signal.receivers:
            message = {"body": self.body, "headers": self.headers, "routing_key": self.queue}
            signal.send(sender=self.task.name, exchange="", **message, **more)

    def time(self, header: str) -> datetime | None:
        """``eta`` or ``expires``."""
        moment = maybe_iso8601(self.headers[header])
        return maybe_make_aware(moment, self.task.app.timezone) if moment else None

    def rank(self) -> int:
        """The priority as Sekali counts it. On Redis, Celery starts the lowest number first."""
        if not self.priority:
            return 0
        url = str(self.task.app.conf.broker_url)
        return int(self.priority) * (-1 if url.startswith(("redis", "sentinel")) else 1)

    def payload(self) -> dict[str, Any]:
        args, kwargs, canvas = self.body
        delivery = {"exchange": "", "routing_key": self.queue, "priority": self.priority}
        request = {**self.headers, **self.properties, **canvas, "delivery_info": delivery}
        # The worker's request has None for what is missing.
        kept = {
            name: value
            for name, value in request.items()
            if name not in self._reprs and (value is not None or name not in _OPTIONAL)
        }
        members = {"args": args, "kwargs": kwargs, "celery": kept}
        named = declaration.named_arguments(self.task, args, kwargs)
        payload: dict[str, Any] = codec.encode(named | members, self.task.serializer)
        return payload | {name: codec.packed(payload[name]) for name in ("args", "kwargs")}


_OPTIONAL = frozenset(
    {"shadow", "eta", "expires", "group", "group_index", "parent_id", "stamped_headers"}
    | {"callbacks", "errbacks", "chain", "chord"}
)


def request_id_of(task_id: str) -> str:
    """A task id that the caller chose is no operation's id, since it may be any text, and repeat.

    The operation is found by its request id instead.
    """
    if re.fullmatch(r"[\w.:-]{1,128}", task_id, re.ASCII):
        return task_id
    return hashlib.sha256(task_id.encode(errors="replace")).hexdigest()


def operation_id_of(task_id: str) -> uuid.UUID | None:
    try:
        return uuid.UUID(task_id)
    except ValueError:
        return None
