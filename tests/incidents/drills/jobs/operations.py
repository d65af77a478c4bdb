"""The drills' ``shop/operations.py``, for those that need a ``sekali_worker``."""

from datetime import timedelta
from pathlib import Path

from shop.tasks import note, wait_while

from operations import operation
from operations.dead_letters import drift as drifts


def refund(claim, payload):
    note("refund")


@operation("shop.pay", atomic=False, compensate=refund)
def pay(claim, order: int) -> None:
    claim.step("charge", note, f"pay {order}")
    claim.wait_for("delivered")


@operation("shop.remind")
def remind(number: int) -> None:
    note(f"remind {number}")


@operation("shop.bill", every=timedelta(hours=1))
def bill() -> None:
    note("bill")


@operation("shop.compare")
def compare(drift: str, subject: str) -> None:
    wait_while("stall")
    if Path("label-cancelled").exists():
        report(subject)


def report(subject):
    drifts.report("celery:shop.tasks.ship", "LabelCancelled", subject, "The label is cancelled.")


drifts.register_recheck("celery:shop.tasks.ship", "shop.compare")
