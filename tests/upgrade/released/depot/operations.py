from decimal import Decimal

from depot import MINOR
from depot.effects import effect, is_before_upgrade
from operations import operation


class Account:
    """Has a credential, as the objects of an SDK do."""

    def __init__(self):
        self.api_key = "sk_test_depot"


@operation("depot.leg")
def leg(fare: Decimal) -> Decimal:
    effect(f"leg {fare!r}")
    return fare


def refuse():
    if is_before_upgrade():
        raise LookupError("operations.handles:Handle")
    effect("a step whose error was stored has run again")


@operation("depot.travel", atomic=False)
def travel(claim) -> None:
    child = claim.step("child", lambda: leg.enqueue(Decimal("1.25")))
    account = claim.step("account", Account)
    if MINOR >= 4:  # which stores the errors that a handler has caught
        try:
            claim.step("refuse", refuse)
        except LookupError as error:
            assert error.args == ("operations.handles:Handle",)  # noqa: PT017
    tip = claim.wait_for("tip", timeout=3600)
    claim.wait_for("go", timeout=3600)
    child.refresh()
    claim.step("end", effect, f"travel {child.kind} {account.api_key} {tip!r}")
