"""What a finished message becomes: an operation, or the next attempt of the one that is running."""

import hashlib
import json
import uuid
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import UTC, datetime
from enum import Enum, auto
from typing import Any

from operations.celery.caller.sender import Sender
from operations.celery.calls import addresses, publishing
from operations.celery.calls.deadline import Deadline
from operations.celery.calls.message import OWN, Message, request_id_of
from operations.celery.calls.publishing import Ticket
from operations.celery.tasks import declaration, places, running
from operations.celery.tasks.selection import options_needing_row
from operations.kinds import Kind
from operations.observability import logs, traces
from operations.submission import Submission, check_key, check_scope, key_text, owner_id
from sekali.task_ids import task_id_of

#: The task is calling ``retry(throw=False)``. Its next attempt would be stored when this one ends,
#: but the task may go on until its hard time limit, which is final on the project's worker.
task_goes_on: ContextVar[bool] = ContextVar("task_goes_on", default=False)


class Fate(Enum):
    NEW_OPERATION = auto()
    #: The same, after the running task's transaction. Celery raises next, which would roll it back.
    LATER_OPERATION = auto()
    NEXT_ATTEMPT = auto()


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
    sender: Sender
    submission: Submission = field(init=False)
    #: That of an earlier call, if it has joined one.
    task_id: str = field(init=False)
    #: It cannot be sent as before, without its operation.
    needs_row: bool = field(init=False)
    #: Celery sends it because the running task has ended: the next link of a chain, for example.
    is_follow_up: bool = False
    #: After an error, the operation may exist all the same: only the response may have been lost.
    has_reached_database: bool = False
    is_new: bool = False
    #: Its caller publishes it with this ticket, before the deadline.
    ticket: Ticket | None = None
    deadline: Deadline | None = None
    #: Its caller publishes an introduction instead; see ``receipts``.
    introduces: bool = False
    #: It replaces the running task, or is the body of a chord.
    _continues_run: bool = False

    def __post_init__(self) -> None:
        """The caller's context is read now, although the call may be stored later."""
        self.task_id = str(self.message.headers["id"])
        key, scope = key_text(self.own.get("key")), self.own.get("scope") or ""
        check_key(key)
        check_scope(scope)
        is_chosen = self.task_id != task_id_of(self.id)
        request_id = request_id_of(self.task_id) if is_chosen else logs.current("request_id")
        self.submission = submission = Submission(
            self.kind,
            id=self.id,
            request_id=request_id or "",
            traceparent=traces.current_traceparent() or "",
            key=key,
            scope=scope,
            owner=owner_id(self.own.get("owner")),
            priority=self._rank(),
            canvas=places.place_of(self.message.headers, self.options),
        )
        has_options = not self.kind.relayed or options_needing_row(self.task)
        has_own = any(value is not None for value in self.own.values())
        self.needs_row = bool(has_options or has_own or submission.captured or submission.scope)

    def prepare(self) -> Fate:
        """Complete the submission, or give the call to the running attempt."""
        submission, payload = self.submission, self.message.payload()
        if submission.canvas:
            payload["celery"][OWN]["canvas"] = submission.canvas["id"]
        submission.sent = self.named | payload
        if key := places.key_of_body(self.kind.name):
            self._continues_run = "body_of" in (submission.canvas or ())
            self.is_follow_up = self._continues_run or not submission.key
            submission.key = submission.key or key
        fate, run = Fate.NEW_OPERATION, running.current.get()
        if run and _is_retry(run, self.message.headers):
            fate = self._as_retry(run, payload)
        elif run:
            fate = self._as_child(run)
        if self.kind.unique:
            submission.variant = self._variant()
        submission.can_be_refused = not self._continues_earlier_call()
        return fate

    def can_be_held(self) -> bool:
        """Whether its caller can go on before it is stored, since it gets no other call's id."""
        may_join = self.own.get("key") is not None or (self.kind.unique and not self._is_awaited())
        return self.kind.relayed and not may_join

    def note_stored(self, created_at: datetime, *, is_due: bool) -> None:
        self.is_new = True
        if is_due:
            line = publishing.line_of(self.message.queue, self.message.options.get("priority"))
            is_alias = self.message.headers["task"] != self.task.name
            self.ticket = Ticket(
                self.id,
                created_at.timestamp(),
                0,
                line,
                kind=self.kind.name if is_alias else "",
                deployment=self.submission.deployment or "",
            )

    def _as_retry(self, run: running.Run, payload: dict[str, Any]) -> Fate:
        first = run.claim.payload["celery"]
        for mask in first.keys() & {"argsrepr", "kwargsrepr"}:  # Celery drops them
            payload["celery"].setdefault(mask, first[mask])
        if run.next_call is None and not (self.kind.relayed and task_goes_on.get()):
            eta = self.message.time("eta", self.task.app)
            run.next_call = payload
            run.delay = max((eta - datetime.now(UTC)).total_seconds(), 0) if eta else 0
            return Fate.NEXT_ATTEMPT
        if "scope" not in self.own:
            self.submission.scope = run.claim.scope
        if "owner" not in self.own:
            self.submission.owner = run.claim.owner_id
        return Fate.LATER_OPERATION if run.claim.session.in_transaction else Fate.NEW_OPERATION

    def _as_child(self, run: running.Run) -> Fate:
        headers, nesting = self.message.headers, "replaced_task_nesting"
        is_replacement = (headers.get(nesting) or 0) > (run.request.get(nesting) or 0)
        if not self.is_follow_up:
            self._continues_run = is_replacement or _is_chord_body(run, self.options)
            follows = self._continues_run or self.options.get("parent_id") == run.request["id"]
            # A key of the caller's that is reused must raise.
            self.is_follow_up = follows and not self.submission.key
            if self.is_follow_up and not self.kind.unique:
                self.submission.key = _key_of_follow_up(run, self.kind)
        if is_replacement and run.claim.session.in_transaction:
            return Fate.LATER_OPERATION
        if self.task_id != str(run.request["id"]):
            run.children.append(self.task_id)
        return Fate.NEW_OPERATION

    def _continues_earlier_call(self) -> bool:
        """Whether it is a link, a body, a replacement or a retry, also of a plain Celery call."""
        headers = self.message.headers
        is_link = self.is_follow_up or self._continues_run or self.options.get("parent_id")
        return bool(is_link or headers.get("retries") or headers.get("replaced_task_nesting"))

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
            return not self.is_follow_up  # Celery also sends links in a group
        # A link may have been given its id in advance.
        return self.is_follow_up and str(headers["id"]) != task_id_of(self.id)

    def _rank(self) -> int:
        """The priority as Sekali counts it. On Redis, Celery starts the lowest number first."""
        if not (priority := self.message.options.get("priority")):
            return 0
        url = addresses.urls_of(self.task.app)[0]
        rank = int(priority) * (-1 if url.startswith(("redis", "sentinel")) else 1)
        return max(-(2**15), min(rank, 2**15 - 1))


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


def _key_of_follow_up(run: running.Run, kind: Kind) -> str:
    """The same on the attempt after a lost worker, and another one after a retry or a replay."""
    claim = run.claim
    run.follow_ups[kind.name] += 1
    place = running.replays(claim), run.request.get("retries"), run.follow_ups[kind.name]
    return f"{claim.id}:{hashlib.sha256(repr(place).encode()).hexdigest()[:12]}"


def named_arguments(task: Any, body: Any) -> dict[str, Any]:
    args, kwargs = (body["args"], body["kwargs"]) if isinstance(body, dict) else body[:2]
    return declaration.named_arguments(task, args, kwargs)
