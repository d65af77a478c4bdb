"""Reconciliation: compare the gateway's charges with the purchases, in both directions.

It starts the operation ``purchases.repair``, which refunds charges and releases pieces, for:

- a charge whose operation has failed or was cancelled, or whose purchase was released,
- a second charge of a purchase that began with a charge in one request,
- reserved pieces whose operation has ended.

It reports the rest as a drift, which is a dead letter for an operator:

=====================  ==================================================================
``RepairedInVain``     several repairs have changed nothing
``ChargedTwice``       there is a second charge for one purchase
``ChargedForNobody``   there is a charge for an unknown operation
``DoneButNotCharged``  the charge of a confirmed purchase does not exist
``DoneButNotPaid``     the charge of a confirmed purchase is not paid, is refunded or disputed
``DoneButRefunded``    the charge of a confirmed purchase is partly refunded
``NotRefunded``        a charge should be refunded, but is disputed or not refundable
``RefundFailed``       the newest refund of a charge has failed
``HeldForNobody``      there are reserved pieces that belong to no purchase
=====================  ==================================================================

When an operator replays a drift, the operation ``purchases.recheck`` compares again. Purchases
whose operation is open or dead are left alone: a worker or an operator continues them.
"""

from purchases.reconciliation.run import reconcile

__all__ = ["reconcile"]
