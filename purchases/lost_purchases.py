"""Charges that the database does not know of.

A purchase that was charged in one request has the charge's id only once that has succeeded. And a
database that is restored from a backup has lost whole purchases. So each charge carries its
request, which is accepted again with its old id and idempotency key. The worker then finds the same
charge, and a client that repeats the request does not pay twice.
"""

import json
import logging
import uuid
from datetime import UTC, datetime, timedelta

from django.conf import settings
from django.contrib.auth import get_user_model
from django.utils import timezone
from rest_framework.exceptions import ValidationError

from operations import KeyReused, NotReady, submit
from operations.models import Operation
from operations.store.claiming.claimed_row import ClaimedRow
from purchases import gateway
from purchases.drifts import PURCHASE_KIND
from purchases.gateway import Charge
from purchases.gateway_dependency import PAYMENTS, charge_pages
from purchases.models import Purchase

log = logging.getLogger(__name__)

#: Stripe's search normally shows a payment within a minute.
SEARCH_LAG = timedelta(minutes=5)


def origin_of(row: ClaimedRow) -> dict[str, str]:
    """What a charge carries, so that :func:`accept_lost` can accept its request again.

    Empty if the request is too long for the gateway, which would refuse the charge.
    """
    request = json.dumps(row.payload, ensure_ascii=False)
    if len(request) > gateway.ORIGIN_LIMIT:
        return {}
    return {
        "owner": str(row.owner_id),
        "request_key": row.idempotency_key or "",
        "request": request,
    }


def accepted_at(operation: uuid.UUID) -> datetime:
    """When an operation was first accepted, by the clock of the API server that made its id.

    Its row may be younger: it is stored again when the database had lost it.
    """
    if operation.version != 7:  # Other ids contain no time.
        return timezone.now()
    return datetime.fromtimestamp((operation.int >> 80) / 1000, UTC)


def may_have_unknown_charge(purchase: Purchase) -> bool:
    """Whether repeating the keys of this purchase could miss a charge that it already has."""
    if purchase.is_from_earlier_release:
        return True
    # It may have run before a restore, under keys that the gateway has forgotten since.
    age = timezone.now() - accepted_at(purchase.operation)
    return not purchase.charge and age.total_seconds() > 0.9 * settings.STRIPE_KEY_LIFETIME


def unknown_charges(purchase: Purchase) -> list[Charge]:
    """The charges of a purchase besides the one that it names, in two requests at most.

    :raises NotReady: only the search could show them, and it may be behind
    """
    now, margin = timezone.now(), timedelta(seconds=gateway.CLOCK_MARGIN)
    since = min(purchase.created_at, accepted_at(purchase.operation))
    page = gateway.list_charges(since - margin, now + margin)
    charges = gateway.search_charges(purchase.operation) if page.next_page else []
    found = {
        charge.id: charge
        for charge in [*charges, *page.charges]
        if charge.operation_id == str(purchase.operation) and charge.id != purchase.charge
    }
    is_paid = any(charge.status == "succeeded" for charge in found.values())
    if page.next_page and not is_paid and now < purchase.key_sent_at + SEARCH_LAG:
        raise NotReady(15, "The gateway's search may be behind.", dependency=PAYMENTS.name)
    return list(found.values())


def accept_lost(since: datetime, now: datetime) -> int:
    """Accept again each lost purchase that was paid since then; return their number.

    Reconciliation reports the charges that are left, such as those of users who are lost, too.

    :raises DependencyError: the gateway is unavailable; call again
    :raises NotReady: the gateway's circuit breaker is open; call again later
    :raises NotAccepting: purchases are not accepted at present; call again later
    """
    margin = timedelta(seconds=gateway.CLOCK_MARGIN)
    return sum(
        charge.status in {"succeeded", "processing", "requires_action"} and _accept_again(charge)
        for page in charge_pages(since - margin, now + margin)
        for charge in page
    )


def _accept_again(charge: Charge) -> bool:
    try:
        id = uuid.UUID(charge.operation_id)
        owner, key = int(charge.origin["owner"]), charge.origin["request_key"]
        data = json.loads(charge.origin["request"])
        # A later user may have got the number of a lost one.
        owners = get_user_model().objects.filter(pk=owner, date_joined__lte=accepted_at(id))
    except KeyError, ValueError:
        return False  # Another program has charged.
    if (
        Operation.objects.filter(pk=id).exists()
        or Purchase.objects.filter(operation=id).exists()
        or not owners.exists()
    ):
        return False
    try:
        accepted = submit(PURCHASE_KIND, owner=owner, key=key, data=data, id=id, has_quota=False)
    except (KeyReused, ValidationError) as error:
        log.warning("purchase_stays_lost", extra={"lost": str(id), "reason": str(error)})
        return False
    return not accepted.replayed
