"""The operation ``purchases.repair``: refund and release what an ended purchase left behind.

It locks the resource of the purchase, so neither the purchase nor its compensation runs at the
same time. It reads the present state before it changes anything.
"""

import uuid
from datetime import datetime
from typing import Any

from rest_framework import serializers

from operations import Claim, operation, submit
from operations.formats.choices import OPEN, State
from operations.models import Operation
from operations.observability.crashpoints import crash_point
from operations.operators.dead_letters.system_user import system_user
from operations.store.accepting.acceptance import Accepted
from purchases import states
from purchases.compensation import undo_charge, undo_payment, when_decided
from purchases.gateway_dependency import PAYMENTS
from purchases.models import PurchaseState

REPAIR_KIND = "purchases.repair"


class RepairInput(serializers.Serializer[Any]):
    operation = serializers.UUIDField(help_text="The purchase's operation.")
    since = serializers.DateTimeField(help_text="When it or its purchase was stored.")
    #: Makes the repair of each charge a request of its own.
    charge = serializers.CharField(max_length=255, allow_blank=True, default="")


def submit_repair(purchase: uuid.UUID, since: datetime, charge: str, *, key: str) -> Accepted:
    """Request the repair of a purchase.

    :param purchase: the id of its operation
    :param since: when the operation or the purchase was stored
    :param charge: the charge to refund; empty: release the reserved pieces
    :param key: the idempotency key
    :raises NotAccepting: repairs are not accepted at present
    """
    data = {"operation": str(purchase), "since": since.isoformat(), "charge": charge}
    return submit(REPAIR_KIND, owner=system_user(), key=key, data=data, has_quota=False)


@operation(
    REPAIR_KIND,
    serializer=RepairInput,
    resource="purchase:{operation}",
    queue="purchases.purchase",
    atomic=False,
    critical=True,
    dependencies=(PAYMENTS.name,),
)
def repair(claim: Claim, payload: dict[str, Any]) -> dict[str, bool]:
    """Refund the charges and release the items."""
    if Operation.objects.filter(pk=payload["operation"], state__in=(*OPEN, State.DEAD)).exists():
        return {"refunded": False, "released": False}
    purchase, refunded = states.find(payload["operation"]), False
    if purchase is not None and purchase.state in {PurchaseState.RESERVED, PurchaseState.RELEASED}:
        refunded = when_decided(claim, "refund", lambda: undo_payment(purchase))
    if payload["charge"] not in {"", purchase and purchase.charge}:
        refunded |= when_decided(claim, "refund-other", lambda: undo_charge(payload["charge"]))
    crash_point("repair.refunded")

    def release() -> bool:
        if purchase is None or purchase.state != PurchaseState.RESERVED:
            return False
        states.release(purchase, refunded=refunded, epoch=claim.epoch)
        return True

    return {"refunded": refunded, "released": claim.step("release", release)}
