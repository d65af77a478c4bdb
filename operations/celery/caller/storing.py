"""Stores a finished message as an operation, or as the next attempt of the one that is running."""

import hashlib
import json
import traceback
import uuid
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from typing import Any

from django.db import IntegrityError, connection, transaction

from operations.celery.calls import publishing
from operations.celery.calls.message import Message, request_id_of
from operations.celery.calls.publishing import Ticket
from operations.celery.tasks import declaration, running
from operations.database import Row, execute, fetch_one, is_alive, persistently
from operations.errors import KeyReused
from operations.kinds import Kind
from operations.kinds.payload import Input
from operations.submission import Submission, check_key, check_scope, key_text, owner_id
from sekali.task_ids import task_id_of

_TASK_ID = "SELECT payload #>> '{celery,id}' AS id FROM operations_operation WHERE id = %(id)s"


@dataclass
class Call:
    """A message, with what its caller has asked of Sekali."""

    task: Any
    kind: Kind
    message: Message
    #: The copies of arguments that templates name.
    named: dict[str, Any]
    #: ``key``, ``scope`` and ``owner``.
    own: dict[str, Any]
    #: The id of its operation.
    id: uuid.UUID
    #: What the caller has passed to Celery.
    options: dict[str, Any]
    #: Called after the commit, with the ticket of a message that is due.
    on_commit: Callable[[Ticket | None], None]
    #: After an error, the operation may exist all the same: only the response may have been lost.
    has_reached_database: bool = False
    #: Celery sends it because the running task has ended: the next link of a chain, for example.
    _is_follow_up: bool = False
    #: It replaces the running task, or is the body of its chord.
    _continues_run: bool = False

    def store(self) -> str:
        """Return the task's id, which is that of an earlier call if it has joined one."""
        run, headers = running.current.get(), self.message.headers
        if run is None:
            return self._insert()
        is_retry = _is_retry(run, headers)
        if is_retry and run.next_call is None and not (self.kind.relayed and _goes_on()):
            eta = self.message.time("eta", self.task.app)
            run.next_call = self.message.payload()
            run.delay = max((eta - datetime.now(UTC)).total_seconds(), 0) if eta else 0
            self.on_commit(None)
            return str(headers["id"])
        nesting = "replaced_task_nesting"
        is_replacement = (headers.get(nesting) or 0) > (run.request.get(nesting) or 0)
        is_chord_body = _is_chord_body(run, self.options)
        self._continues_run = is_replacement or is_chord_body
        self._is_follow_up = is_chord_body or self.options.get("parent_id") == run.request["id"]
        is_named = bool(self.own.get("key") or self.kind.unique)
        if is_retry:
            self.own = {"scope": run.claim.scope, "owner": run.claim.owner_id} | self.own
        elif (self._is_follow_up or is_replacement) and not is_named:
            self.own["key"], self._is_follow_up = _key_of_follow_up(run, self.kind), True
        elif self.own.get("key"):
            self._is_follow_up = False  # a key of the caller's that is reused must raise
        if (is_retry or is_replacement) and run.claim.session.in_transaction:
            run.postponed.append(self._insert)  # Celery raises next, which would roll it back
            return str(headers["id"])
        if headers["id"] != run.request["id"]:
            run.children.append(headers["id"])
        return self._insert()

    def _insert(self) -> str:
        app, task_id = self.task.app, str(self.message.headers["id"])
        key, scope = key_text(self.own.get("key")), self.own.get("scope") or ""
        check_key(key)
        check_scope(scope)
        submission = Submission(
            self.kind,
            id=self.id,
            request_id="" if task_id == task_id_of(self.id) else request_id_of(task_id),
            key=key,
            scope=scope,
            owner=owner_id(self.own.get("owner")),
            priority=self._rank(),
            run_after=self.message.time("eta", app),
            expires=self.message.time("expires", app),
            send=self.kind.relayed and _can_publish(app),
            queue=self.message.queue if self.kind.relayed else None,
            variant=self._variant() if self.kind.unique else "",
        )
        # No limit applies, since the broker would have taken the message.
        submission.sent = data = self.named | self.message.payload()
        submission.input = Input(data, json.dumps(data), "", data)
        # Celery closes the project's connection after each task. A new one would cost more than
        # the rest of the call.
        with running.own_connection() if _commits_at_once() else nullcontext():
            if (operation := self._accept(submission)) is None:
                return task_id
            if operation["id"] != self.id:
                earlier = fetch_one(_TASK_ID, {"id": operation["id"]}) or {}
                return str(earlier.get("id") or operation["id"])
        if self.kind.relayed or running.has_backend(self.task):
            line = publishing.line_of(self.message.queue, self.message.options.get("priority"))
            ticket = Ticket(self.id, operation["created_at"].timestamp(), 0, line)
            is_due = self.kind.relayed and operation["sent"]
            committed = partial(self.on_commit, ticket if is_due else None)
            if connection.in_atomic_block:
                transaction.on_commit(committed)
            elif _commits_at_once():
                committed()
        return task_id

    def _variant(self) -> str:
        """What the call would lose by joining another one."""
        if self._is_awaited():
            return str(self.message.headers["id"])
        canvas = self.message.canvas()
        links = [canvas.get("callbacks"), canvas.get("errbacks")]
        return json.dumps(links, default=repr, skipkeys=True) if any(links) else ""

    def _is_awaited(self) -> bool:
        """Whoever has started a canvas holds the id of each part, and may wait for its result."""
        headers, canvas = self.message.headers, self.message.canvas()
        if canvas.get("chain") is not None or canvas.get("chord") or self._continues_run:
            return True
        if headers.get("group"):
            return not self._is_follow_up  # Celery also sends links in a group
        # A link may have been given its id in advance.
        return self._is_follow_up and str(headers["id"]) != task_id_of(self.id)

    def _accept(self, submission: Submission) -> Row | None:
        """None for a follow-up that an earlier attempt has sent, with the result that it had."""
        if self.kind.relayed and not (connection.in_atomic_block or _is_connected()):
            persistently(lambda: execute("SELECT", {}))
        self.has_reached_database = True
        try:
            return submission.accept(lambda: None).operation
        except KeyReused:
            if not self._is_follow_up:
                raise
            return None
        except IntegrityError as error:
            if "(owner_id)=" not in str(error):
                raise
            raise ValueError("owner is not an existing user.") from error

    def _rank(self) -> int:
        """The priority as Sekali counts it. On Redis, Celery starts the lowest number first."""
        if not (priority := self.message.options.get("priority")):
            return 0
        url = str(self.task.app.conf.broker_url)
        rank = int(priority) * (-1 if url.startswith(("redis", "sentinel")) else 1)
        return max(-(2**15), min(rank, 2**15 - 1))


def _is_connected() -> bool:
    return connection.connection is not None and is_alive(connection.connection)


def _commits_at_once() -> bool:
    is_open = connection.connection is not None
    return bool(connection.autocommit if is_open else connection.settings_dict["AUTOCOMMIT"])


def _can_publish(app: Any) -> bool:
    """Django has no hook for a commit that the project makes by hand."""
    has_hook = connection.in_atomic_block or _commits_at_once()
    return has_hook and not publishing.breaker_of(app).is_open


def _is_retry(run: running.Run, headers: dict[str, Any]) -> bool:
    is_same = (headers["id"], headers["task"]) == (run.request["id"], run.task.name)
    return is_same and (headers.get("retries") or 0) > (run.request.get("retries") or 0)


def _is_chord_body(run: running.Run, options: dict[str, Any]) -> bool:
    body = run.args if run.task.name == "celery.chord_unlock" else run.request.get("chord")
    return bool(body and options.get("task_id")) and repr(options["task_id"]) in _as_text(body)


def _as_text(signature: Any) -> str:
    """The ``repr()`` of a signature leaves out its options."""
    if isinstance(signature, dict):
        signature = list(signature.values())
    if isinstance(signature, list | tuple):
        return " ".join(map(_as_text, signature))
    return repr(signature)


def _goes_on() -> bool:
    """Whether the task has called ``retry(throw=False)``, which Celery tells nobody.

    The next attempt is stored when this one ends. But the task may go on until its hard time limit,
    which is final on the project's worker.
    """
    for frame, _line in traceback.walk_stack(None):
        if (frame.f_globals.get("__name__"), frame.f_code.co_name) == ("celery.app.task", "retry"):
            return not frame.f_locals.get("throw", True)
    return False


def _key_of_follow_up(run: running.Run, kind: Kind) -> str:
    """The same on the attempt after a lost worker, and another one after a retry or a replay."""
    claim = run.claim
    run.follow_ups[kind.name] += 1
    place = running.replays(claim), run.request.get("retries"), run.follow_ups[kind.name]
    return f"{claim.id}:{hashlib.sha256(repr(place).encode()).hexdigest()[:12]}"


def named_arguments(task: Any, body: Any) -> dict[str, Any]:
    args, kwargs = (body["args"], body["kwargs"]) if isinstance(body, dict) else body[:2]
    return declaration.named_arguments(task, args, kwargs)
