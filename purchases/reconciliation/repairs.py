"""Starting repairs: the operation ``purchases.repair`` refunds a charge or releases pieces."""

import logging
import uuid
from datetime import datetime

from operations import NotAccepting
from operations.formats.choices import OPEN, State
from operations.models import Operation
from purchases import states
from purchases.drifts import Counts, report
from purchases.gateway_dependency import retrieve_charge
from purchases.models import PurchaseState
from purchases.reconciliation.repair_operation import submit_repair

log = logging.getLogger(__name__)

#: After so many repairs without effect an operator decides.
MAX_REPAIRS = 3
#: The drift that is reported then. Its subject is ``{operation}:{charge}``.
REPAIRED_IN_VAIN = "RepairedInVain"
#: Stands in place of the charge when pieces are to be released.
_PIECES = "held"


def has_ended(operation: Operation | None) -> bool:
    """Whether neither a worker nor an operator will continue it. None: it was pruned."""
    return operation is None or operation.state not in (*OPEN, State.DEAD)


def start_repair(counts: Counts, operation: uuid.UUID, since: datetime, charge: str = "") -> None:
    """Start the repair of a purchase, unless one is in progress.

    :param since: when the operation or its purchase was stored
    :param charge: the charge to refund; empty: release the reserved pieces
    """
    subject = f"{operation}:{charge or _PIECES}"
    for number in range(1, MAX_REPAIRS + 1):
        try:
            accepted = submit_repair(operation, since, charge, key=f"{subject}:{number}")
        except NotAccepting:
            return  # The next run finds it again.
        if not accepted.replayed:
            log.warning("repair_started", extra={"repaired": subject})
            counts["repaired"] += 1
            return
        if accepted.operation["state"] in (*OPEN, State.DEAD):
            return  # A worker or an operator continues it.
        # It ended without effect, for example because an operator cancelled it. If it ended only
        # a moment ago, the next repair finds nothing to do.
    _report_in_vain(counts, subject, f"{MAX_REPAIRS} repairs")


def retry_repair(counts: Counts, subject: str, key: str) -> bool:
    """Repair once more what was reported as ``RepairedInVain``, and count the result.

    :param key: the same for each call that asks about the same repair
    :returns: False while the repair is in progress
    :raises NotAccepting: repairs are not accepted at present
    """
    id, _, charge = subject.partition(":")
    charge = "" if charge == _PIECES else charge
    operation = uuid.UUID(id)
    begun = states.find(operation) or Operation.objects.filter(pk=operation).first()
    if begun is None:
        return True
    accepted = submit_repair(operation, begun.created_at, charge, key=f"{subject}:{key}")
    if not accepted.replayed or accepted.operation["state"] in OPEN:
        return False
    if accepted.operation["state"] != State.DEAD and _needs_repair(operation, charge):
        _report_in_vain(counts, subject, f"{MAX_REPAIRS} repairs and one more")
    else:
        counts["repaired"] += 1
    return True


def _needs_repair(operation: uuid.UUID, charge: str) -> bool:
    if charge:
        found = retrieve_charge(charge)
        return found is not None and found.status == "succeeded"
    purchase = states.find(operation)
    return purchase is not None and purchase.state == PurchaseState.RESERVED


def _report_in_vain(counts: Counts, subject: str, repairs: str) -> None:
    report(counts, REPAIRED_IN_VAIN, subject, f"{subject} is unchanged after {repairs}.")
