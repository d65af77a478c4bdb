"""One run of reconciliation. The next run continues where this one ends."""

import logging
import time
from datetime import datetime, timedelta

from django.conf import settings
from django.db.models.functions import Now

from inventory.models import Product
from operations import DependencyError, NotReady, operation
from purchases import gateway
from purchases.drifts import Counts, new_counts
from purchases.models import Purchase, ReconciliationMark
from purchases.reconciliation import pacing
from purchases.reconciliation.charges import check_window
from purchases.reconciliation.reserved_pieces import check_reserved_purchases, check_stock

log = logging.getLogger(__name__)

#: Younger charges and purchases may still be in progress.
MIN_AGE = timedelta(minutes=15)
#: A window of time, which is compared at once, holds this many purchases.
WINDOW = 500
#: Payments are compared again and again for this long: disputes and failed refunds come late.
LOOKBACK = timedelta(days=90)
#: The primary keys of the marks.
_NEW, _OLDER, _PASS_ENDED = 1, 2, 3


# This declares no dependency, because it checks the stock even while the gateway is down.
@operation(
    "purchases.reconciliation",
    every=timedelta(seconds=settings.SEKALI_RECONCILE_INTERVAL),
    resource="purchases:reconciliation",
    unique="purchases:reconciliation",
    queue="purchases.purchase",
    atomic=False,
    critical=True,
)
def reconciliation() -> dict[str, int]:
    """Compare the gateway's charges with the purchases."""
    return reconcile(seconds=30, paced=True)


def reconcile(
    *, seconds: float, min_age: timedelta = MIN_AGE, paced: bool = False
) -> dict[str, int]:
    """Compare for about this many seconds.

    :param min_age: younger charges and purchases are skipped
    :param paced: leave out what is not due yet, to save reads at the gateway
    :returns: how many drifts were ``repaired`` and ``reported``, and how many ``windows`` of new
        payments were compared
    """
    deadline = time.monotonic() + seconds
    counts = {**new_counts(), "windows": 0}
    check_reserved_purchases(counts, min_age)
    check_stock(counts, Product.objects.all())
    first = Purchase.objects.annotate(now=Now()).order_by("created_at").first()
    if first is None:
        return counts
    start = first.created_at - timedelta(seconds=gateway.CLOCK_MARGIN)
    marks = dict(ReconciliationMark.objects.values_list("pk", "position"))
    compared = marks.get(_NEW, start)
    now, older = first.now, max(marks.get(_OLDER, start), first.now - LOOKBACK)
    try:
        if not paced or pacing.new_payments_are_due(compared, now - min_age):
            counts["windows"] = _compare(counts, _NEW, compared, now - min_age, deadline)
        if (
            not paced
            or _OLDER in marks
            or pacing.look_back_is_due(marks.get(_PASS_ENDED), older, now)
        ):
            _compare(counts, _OLDER, older, compared, deadline)
            if paced:
                ReconciliationMark.objects.update_or_create(
                    pk=_PASS_ENDED, defaults={"position": now}
                )
    except (DependencyError, NotReady) as error:
        log.warning("reconciliation_interrupted", extra={"reason": str(error)})
    return counts


def _compare(counts: Counts, mark: int, since: datetime, end: datetime, deadline: float) -> int:
    """Compare at least one window, and more until the deadline; return how many."""
    windows = 0
    while since < end and (not windows or time.monotonic() < deadline):
        later = Purchase.objects.filter(created_at__gt=since, created_at__lt=end)
        times = later.order_by("created_at").values_list("created_at", flat=True)
        until = times[WINDOW : WINDOW + 1].first() or end
        check_window(counts, since, until)
        ReconciliationMark.objects.update_or_create(pk=mark, defaults={"position": until})
        since, windows = until, windows + 1
    if mark == _OLDER and since >= end:
        ReconciliationMark.objects.filter(pk=_OLDER).delete()  # The next pass starts over.
    return windows
