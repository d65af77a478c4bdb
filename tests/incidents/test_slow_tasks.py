"""Tasks have been slow since Tuesday. ``$SCREENSHOTS`` gets the pictures."""

import pytest
from playwright.sync_api import expect

from tests.incidents.operator_steps import click, count, go, look, says

pytestmark = pytest.mark.release

#: Two weeks of attempts. For the last four days, one task has taken eight times as long.
_HISTORY = """
from datetime import *
from operations.models import Attempt
usual = {"sync_stock": 0.5, "send_invoice": 3, "price_order": 0.2}
for call in Operation.objects.filter(state="done"):
    for hours in range(4, 13 * 24, 3):
        end, seconds = datetime.now(UTC) - timedelta(hours=hours), usual[call.kind.split(".")[-1]]
        seconds *= 8 if call.kind.endswith("sync_stock") and hours < 4 * 24 else 1
        times = {"started_at": end - timedelta(seconds=seconds), "finished_at": end}
        Attempt.objects.create(operation=call, kind=call.kind, epoch=10**6 + hours, **times,
            outcome="done")
"""


def test_the_overview_shows_which_task_has_slowed(shop, page):
    shop.do("sync_stock.delay(0); send_invoice.delay(1, 'a@example.org'); price_order.delay(1)")
    dead = shop.do("print(send_invoice.delay(2, 'no address'))")
    count(shop, 3, "", "done")
    count(shop, 1, "send_invoice", "dead")
    shop.do(_HISTORY)
    go(page, "Overview")
    first = page.locator(".kinds tbody tr").first
    click(page, "Worker time")
    page.get_by_label("Period").get_by_role("link", name="Last week").click()
    slowed = page.locator(".kinds tbody tr").filter(has_text="\N{MULTIPLICATION SIGN}")
    expect(slowed).to_contain_text("shop.tasks.sync_stock")
    expect(slowed).to_contain_text("was 500 ms")
    look(page, "slow-tasks")
    click(page, "Run time")
    expect(first).to_contain_text("shop.tasks.send_invoice")
    slowed.get_by_role("link", name="shop.tasks.sync_stock").click()
    says(page, "Median / 95th percentile", "in the last week")
    page.goto(f"{shop.url}operations/operation/{dead}/change/")
    says(page, "celery@app-1 (main process")
    look(page, "timeline")
