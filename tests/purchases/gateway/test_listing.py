"""Lists of charges, and the search for the charges of one operation."""

from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta

import pytest

from purchases import gateway
from tests.purchases import payments
from tests.purchases.gateway.calls import OPERATION, a_minute_ago, charge
from tests.sandbox.process import SandboxProcess

pytestmark = pytest.mark.slow


def test_the_search_reads_every_page_and_returns_one_operation(sandbox: SandboxProcess) -> None:
    """A charge behind 210 others is found."""
    mine = [charge(f"{OPERATION}:1")]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda number: sandbox.pay(f"other:{number}"), range(210)))
    with pytest.raises(gateway.Declined):
        charge(f"{OPERATION}:2", payment_method="pm_card_chargeDeclined")

    found = payments.find_charges(OPERATION, a_minute_ago())

    assert [(each.key, each.status) for each in found] == [
        (f"{OPERATION}:2", "declined"),
        (f"{OPERATION}:1", "succeeded"),
    ]
    assert found[1] == mine[0]
    assert payments.find_charges("another operation", a_minute_ago()) == []
    listed, next_page, pages = [], "", 0
    while pages == 0 or next_page:
        in_a_minute = datetime.now(UTC) + timedelta(minutes=1)
        page = gateway.list_charges(a_minute_ago(), in_a_minute, next_page)
        listed += page.charges
        next_page, pages = page.next_page, pages + 1
    assert pages == 3
    assert len(listed) == len({each.id for each in listed}) == 212
    assert [each for each in listed if each.operation_id == OPERATION] == found


def test_the_search_is_limited_to_a_period(sandbox: SandboxProcess) -> None:
    charge()
    now = datetime.now(UTC)
    beyond = timedelta(seconds=gateway.CLOCK_MARGIN + 60)
    assert payments.find_charges(OPERATION, now + beyond) == []
    assert payments.find_charges(OPERATION, now - 2 * beyond, now - beyond) == []
    assert len(payments.find_charges(OPERATION, now + timedelta(seconds=60))) == 1
    assert len(payments.find_charges(OPERATION, now - beyond, now)) == 1


def test_the_search_never_returns_an_incomplete_list(sandbox: SandboxProcess) -> None:
    """An incomplete list could be read as "no charge"."""
    sandbox.faults(gateway={"mode": "error", "reads": True})
    with pytest.raises(gateway.GatewayUnavailable):
        payments.find_charges(OPERATION, a_minute_ago())
