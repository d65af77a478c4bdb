"""Runs some checks of ``doctor``, and sends what has changed."""

import threading
from collections.abc import Callable, Mapping, Sequence
from functools import partial

from operations.database import Row
from operations.database.dedicated import dedicated
from operations.diagnostics.doctor import Finding, examine
from operations.diagnostics.notifications import notices, wording
from operations.diagnostics.receivers import NotDelivered, Receiver, receivers
from operations.observability import logs, traces

log = logs.get_logger(__name__)

#: The checks that people hear of, each with the seconds for which a problem must have lasted. A
#: deploy or an autoscaler leaves a queue without a worker for a moment.
PATIENCE: dict[str, float] = {
    "causes": 0,
    "hanging tasks": 0,
    "workers": 60,
    "unserved queues": 60,
    "schedules": 60,
    "deployments": 60,
}
#: The seconds for which a problem must have been gone. A replay that fails again ends none.
CALM = 20.0

_threads: dict[str, threading.Thread] = {}


def start() -> None:
    """The dispatcher's duty. It waits neither for the checks nor for a receiver."""
    if not _is_running("sekali-doctor"):
        _start("sekali-doctor", _examine_and_send)


def notify_now(report: Mapping[str, Sequence[Finding]]) -> list[str]:
    """For ``doctor --notify``, which cannot wait and look again. Returns what has failed."""
    for source in PATIENCE:
        notices.record(source, report[source], receivers())
    at_once = dict.fromkeys(PATIENCE, 0.0)
    failures = (_send(each, notices.take(each, at_once, calm=0)) for each in receivers())
    return list(filter(None, failures))


def _examine_and_send() -> None:
    for source, findings in examine(PATIENCE):
        notices.record(source, findings, receivers())
    for receiver in receivers():
        name = f"sekali-receiver-{receiver.number}"
        if not _is_running(name) and (taken := notices.take(receiver, PATIENCE, CALM)):
            _start(name, partial(_send, receiver, taken))


def _send(receiver: Receiver, taken: list[Row]) -> str:
    """Return why a message was not delivered, or nothing."""
    unsent = list(wording.messages(taken, receiver.plain))
    while unsent:
        try:
            receiver.send(unsent[0].title, unsent[0].body)
        except NotDelivered as error:
            log.warning("not_notified", extra={"receiver": str(receiver), "reason": str(error)})
            notices.postpone([row for message in unsent for row in message.notices])
            return f"Cannot notify {receiver}: {error}."
        notices.mark_sent(unsent.pop(0).notices)
    return ""


def _is_running(name: str) -> bool:
    return name in _threads and _threads[name].is_alive()


def _start(name: str, work: Callable[[], object]) -> None:
    def run() -> None:
        try:
            with dedicated(), traces.unrecorded():
                work()
        except Exception as error:  # noqa: BLE001  (the next round tries again)
            log.warning("not_notified", extra={"reason": f"{type(error).__name__}: {error}"})

    _threads[name] = threading.Thread(target=run, name=name, daemon=True)
    _threads[name].start()
