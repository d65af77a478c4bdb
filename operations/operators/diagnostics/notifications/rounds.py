"""Runs some checks of ``doctor``, and sends what has changed."""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from time import monotonic, sleep

from locks import LeaseUnavailable
from operations.dependencies.dependency import without_response
from operations.observability import logs, traces
from operations.operators.controls import breakers
from operations.operators.diagnostics.doctor import Finding, examine
from operations.operators.diagnostics.doctor.examination import CHECKS, STOPPED_BY
from operations.operators.diagnostics.doctor.finding import BROKER
from operations.operators.diagnostics.doctor.work import leases_are_quick_to_check
from operations.operators.diagnostics.notifications import notices, wording
from operations.operators.diagnostics.receivers import NotDelivered, Receiver, receivers
from operations.store.database import Row
from operations.store.database.dedicated import dedicated
from sekali import fork_gate
from sekali.conf import conf

log = logs.get_logger(__name__)

#: The checks that send notifications, each with the seconds for which a problem must have lasted.
PATIENCE = {
    name: check.notify_after for name, check in CHECKS.items() if check.notify_after is not None
}
#: The checks of every round. Leases are checked less often, since that scans their Redis database.
_FREQUENT = [name for name in PATIENCE if name != "leases"]
#: The seconds between two runs of the checks while ``doctor --notify`` waits.
PAUSE = 10

_threads: dict[str, fork_gate.Thread] = {}
_next_lease_check = 0.0


def start() -> None:
    """Start a thread that runs the checks and notifies, unless the last one is still running.

    The dispatcher calls this, and must wait neither for the checks nor for a receiver.
    """
    if not _is_running("sekali-doctor"):
        _start("sekali-doctor", _examine_and_send)


def notify_now(report: Mapping[str, Sequence[Finding]]) -> list[str]:
    """Notify for ``doctor --notify``, and return what has failed.

    The next run from cron may be hours away. So if a problem has only just begun or ended, this
    repeats the checks for as long as a dispatcher would before it tells of that.
    """
    failures = dict.fromkeys(receivers(), "")
    for pauses_left in range(math.ceil(max(PATIENCE.values()) / PAUSE), -1, -1):
        _record((source, report[source]) for source in PATIENCE if source in report)
        # Decide whether to wait before sending. In the other order, a notice that became due
        # between the two steps would be neither sent nor waited for.
        must_wait = pauses_left > 0 and notices.any_undecided(receivers(), PATIENCE)
        for receiver in receivers():
            if not failures[receiver]:
                failures[receiver] = _send(receiver, notices.take(receiver, PATIENCE))
        if not must_wait:
            break
        sleep(PAUSE)
        report = dict(examine(_FREQUENT))
    return list(filter(None, failures.values()))


def _examine_and_send() -> None:
    names = PATIENCE if _should_check_leases() else _FREQUENT
    report = dict(examine(name for name in names if name != BROKER))
    # Ask the broker only if it may have failed, because that check opens new connections.
    suspects = [name for name in report if name in STOPPED_BY[BROKER]]
    if any(not one.advice for name in suspects for one in report[name]) or notices.lasts(BROKER):
        report |= examine([BROKER, *suspects])
    _record(report.items())
    for receiver in receivers():
        name = f"sekali-receiver-{receiver.number}"
        if not _is_running(name) and (taken := notices.take(receiver, PATIENCE)):
            _start(name, partial(_send, receiver, taken))


def _should_check_leases() -> bool:
    """Return whether to check the leases now, which is once per ``SEKALI_LOCKS_OLD_AFTER``.

    Return False if the lease server is down, or has too many keys to scan quickly.
    """
    global _next_lease_check  # noqa: PLW0603
    if monotonic() < _next_lease_check:
        return False
    _next_lease_check = monotonic() + conf.LOCKS_OLD_AFTER
    try:
        return leases_are_quick_to_check()
    except LeaseUnavailable:
        return False


def _record(report: Iterable[tuple[str, Sequence[Finding]]]) -> None:
    for source, findings in report:
        silent = without_response() if source == "dependencies" else ()
        notices.record(source, findings, receivers(), map(breakers.subject_of, silent))


def _send(receiver: Receiver, taken: list[Row]) -> str:
    """Send the notices to the receiver. Return why that has failed; empty if it has not."""
    unsent = list(wording.messages(taken, receiver))
    while unsent:
        message, rows = unsent[0]
        try:
            receiver.send(message)
        except NotDelivered as error:
            log.warning("not_notified", extra={"receiver": str(receiver), "reason": str(error)})
            notices.postpone([row for _, rows in unsent for row in rows])
            return f"Cannot notify {receiver}: {error}."
        notices.mark_sent(rows)
        del unsent[0]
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

    _threads[name] = fork_gate.Thread(target=run, name=name, daemon=True)
    _threads[name].start()
