"""Sends the links and results that workers could not send in an outage; see ``child.reporting``.

To *report* a success, the dispatcher sends the remaining links and then tells the result backend,
as a Celery worker does. The links get the idempotency keys that they would have got from their
task, so each is stored once.
"""

import time
import uuid
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

from celery._state import pop_current_task, push_current_task

from operations.calling.middleware import chain
from operations.celery.caller import causes
from operations.celery.calls import publishing, report, running, servers, signatures
from operations.celery.calls.canvas_position import Origin
from operations.celery.calls.message import Message
from operations.celery.calls.report import Report
from operations.celery.canvas import chords, links
from operations.celery.tasks import declaration
from operations.definitions import registry
from operations.observability import logs
from operations.running.dispatch.helper_threads import with_progress
from operations.store.database import Row, persistently
from operations.store.ending import unreported
from sekali.conf import conf

log = logs.get_logger(__name__)

#: After this many seconds, a round of the dispatcher stops sending links and results. The rest
#: waits for the next round.
ROUND = 2.0

#: The calls that this process is reporting, which the next round skips. The reservation in the
#: database is not enough, because a stalled report may outlast it.
_in_progress: set[uuid.UUID] = set()


def report_due() -> None:
    """Report the successes that are due, and give up those that have expired."""
    kinds = [kind.name for kind in registry.task_kinds()]
    # Only a ``celery worker`` may unpickle, so any other dispatcher skips pickled calls.
    due = unreported.find_due(kinds, may_unpickle=bool(running.workers)) if kinds else []
    if expired := [row["id"] for row in due if row["has_expired"]]:
        _give_up(expired)
    report_each = partial(_report_each, until=time.monotonic() + ROUND)
    waiting = [row for row in due if not row["has_expired"] and row["id"] not in _in_progress]
    # Run the reports with links in a step of their own. Links may need only the broker, and should
    # not wait behind results.
    for needed, has_links in ((servers.BOTH, True), (servers.BACKEND, False)):
        rows = [row for row in waiting if row["has_links"] == has_links]
        work = ((declaration.tasks[row["kind"]], row["id"]) for row in rows)
        servers.run_by_app(needed, report_each, work)


def _report_each(ids: list[uuid.UUID], until: float) -> None:
    """Send each call's links and result, until time is up or a server is still unreachable."""
    for id in with_progress(ids):
        row = persistently(partial(unreported.reserve, id))
        _in_progress.add(id)
        try:
            if (row and not _try_to_report(row)) or time.monotonic() > until:
                return
        finally:
            _in_progress.discard(id)


def _give_up(ids: list[uuid.UUID]) -> None:
    for row in unreported.give_up(ids):
        about = {"kind": row["kind"], "operation_id": str(row["id"]), "reason": row["reason"]}
        log.error("success_never_reported", extra=about | {"has_unsent_links": row["has_links"]})


def _try_to_report(row: Row) -> bool:
    """Report one success, or postpone it. Return False if an outage will stop the next one too."""
    task, has_sent_links = declaration.tasks[row["kind"]], False
    try:
        left = Report.read(row["report"])
        with _as_sender(task, row, left) as (sender, request):
            has_sent_links = _send_links(task, row, left, sender, request)
            _store_result(task, row, left, request)
    except Exception as error:
        if is_outage := report.is_unreachable(task.backend, error):
            delay, reason = 0.0, report.reason_of(error)
        else:
            # Store only the error's type. Its text may quote secrets, which can be redacted only
            # during an attempt.
            delay, reason = conf.SEKALI_CLAIM_TTL, type(error).__name__
            about = {"task": task.name, "operation_id": str(row["id"]), "reason": str(error)}
            log.exception("success_not_reported", extra=about)
        persistently(partial(unreported.postpone, row["id"], delay, reason))
        return has_sent_links or not is_outage
    persistently(partial(unreported.finish, row["id"]))
    return True


@dataclass
class _EndedTask(Origin):
    """Gives the links of an ended task the idempotency keys that the running task would give."""

    replays: int = 0
    retries: int | None = None

    def key_of(self, call: Any) -> str:
        self.calls[call.kind.name] += 1
        return causes.key_at(self.keys, self.replays, self.retries, self.calls[call.kind.name])


@dataclass
class _Child:
    """Replaces a child call's ``AsyncResult``, which would subscribe to the result backend."""

    data: Any

    def as_tuple(self) -> Any:
        return self.data


@contextmanager
def _as_sender(task: Any, row: Row, left: Report) -> Iterator[tuple[_EndedTask, Any]]:
    sender = _EndedTask(
        left.canvas,
        keys=str(row["id"]),
        tries_again=True,
        calls=Counter(left.follow_ups),
        replays=left.replays,
        retries=left.retries,
    )
    with (
        chain.inheriting(left.captured, left.scope),
        sender.entered(),
        _as_current_task(task, row, left) as request,
    ):
        yield sender, request


def _send_links(task: Any, row: Row, left: Report, sender: _EndedTask, request: Any) -> bool:
    """Send the links that are left. Return whether there were any."""
    had_links = bool(left.links)
    while left.links:
        _send_link(task, left)
        del left.links[0]
        left.follow_ups = dict(sender.calls)
        left.children = task.backend.current_task_children(request) or []
        note = partial(unreported.note_progress, row["id"], left.text())
        persistently(partial(note, has_links=bool(left.links)))
    return had_links


def _store_result(task: Any, row: Row, left: Report, request: Any) -> None:
    if left.result is not None:
        publishing.check_backend(task.backend)
        value = report.decode_result(task.backend, left.result)
        stores = left.stores_result and not row["is_forgotten"]
        task.backend.mark_as_done(request.id, value, request, stores)


@contextmanager
def _as_current_task(task: Any, row: Row, left: Report) -> Iterator[Any]:
    """Make the ended task Celery's current task inside the block, and yield its request.

    Celery reads the request for the parent of a new call, and adds that call to its children.
    """
    args, kwargs, headers = Message.stored(task, left.call).request(task.app)
    own = {
        "args": args,
        "kwargs": kwargs,
        "called_directly": False,
        "hostname": left.hostname,
        "chord": left.chord and report.decode(task, left.call, left.chord),
        chords.IS_COUNTED: True,
    }
    push_current_task(task)
    task.push_request({"id": str(row["id"])} | headers | own)
    try:
        task.request.children.extend(map(_Child, left.children))
        yield task.request
    finally:
        task.pop_request()
        pop_current_task()


def _send_link(task: Any, left: Report) -> None:
    assert left.argument is not None
    signature, options = report.decode(task, left.call, left.links[0])
    args = tuple(report.decode(task, left.call, left.argument))
    links.check_servers(task, signature)
    with links.all_or_none(task.backend) if signatures.type_of(signature) else nullcontext():
        task.app.signature(signature).apply_async(args, **options)
