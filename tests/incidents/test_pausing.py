"""No mail may leave for an hour. ``$SCREENSHOTS`` gets the pictures."""

import pytest

from tests.incidents.operator_steps import click, comes_to_say, count, go, look, says, search
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.release
_MAILER = "-n mail@app-2 -Q reports -c 1"


def number(shop, rows):
    return int(shop.do(f"print({rows}.count())"))


def test_a_queue_is_paused_and_resumes_at_a_rate_after_a_restart(shop, page):
    in_the_broker = shop.do("print(build_report.delay('2026-01'))")
    go(page, "Queues")
    page.get_by_role("row", name="reports").get_by_role("link", name="Pause").click()
    page.locator("[name=length]").fill("an hour")
    page.get_by_label("Resume rate").fill("2")
    page.get_by_label("Reason").fill("The provider is down")
    page.get_by_role("button", name="Pause").click()
    says(page, "Enter a length of time")
    page.locator("[name=length]").fill("60")
    page.get_by_role("button", name="Pause").click()
    says(page, "Add a unit")
    page.locator("[name=length]").fill("1 h")
    page.get_by_role("button", name="Pause").click()
    says(page, "Paused: queue reports", "then at most 2/s")
    look(page, "pause")

    worker = shop.worker(_MAILER)
    shop.do("for n in range(5): send_invoice.apply_async((n, 'a@example.org'), queue='reports')")
    shop.do("send_invoice.delay(7, 'b@example.org')")
    count(shop, 1, "send_invoice", "done")
    held = "Operation.objects.filter(state='pending', epoch=None, sent_at=None)"
    wait_until(lambda: number(shop, held) == 6, every=0.2)
    go(page, "Queues")
    says(page, "6 paused")
    look(page, "paused-queue")
    go(page, "Overview")
    says(page, "The queue reports is paused until")
    search(page, "2026-01")
    click(page, in_the_broker)
    says(page, "its queue reports is paused")

    worker.stop()
    shop.worker(_MAILER)
    shop.do(
        "from django.db.models.functions import Now\n"
        "from operations.models import KindControl, Pause\n"
        "for model in Pause, KindControl:\n"
        "    model.objects.exclude(paused_until=None).update(paused_until=Now())"
    )
    count(shop, 6, "send_invoice", "done")
    count(shop, 1, "build_report", "done")
    starts = "Operation.objects.filter(queue='reports').values_list('started_at', flat=True)"
    times = sorted(map(float, shop.do(f"for at in {starts}: print(at.timestamp())").split()))
    assert min(third - first for first, third in zip(times, times[2:], strict=False)) > 0.99
    go(page, "Audit log")
    comes_to_say(page, "All that had piled up during the pause has started")
    says(page, "The provider is down", "The time of the pause is over")


def test_a_pattern_holds_a_task_that_was_never_called(shop, page):
    go(page, "Tasks")
    click(page, "Pause or resume")
    page.get_by_label("Tasks").fill("shop.tasks.*_order")
    page.get_by_label("Reason").fill("The prices are wrong")
    page.get_by_role("button", name="Pause").click()
    says(page, "shop.tasks.price_order", "shop.tasks.ship_order")
    shop.do("price_order.delay(1)")
    held = "Operation.objects.filter(state='pending', epoch=None, sent_at=None)"
    wait_until(lambda: number(shop, held) == 1, every=0.2)
    page.get_by_label("Tasks").fill("--all")
    page.get_by_label("Reason").fill("A migration")
    page.get_by_role("button", name="Pause").click()
    look(page, "two-pauses")
    row = page.get_by_role("row").filter(has=page.get_by_role("link", name="--all"))
    row.get_by_label("Why it ends").fill("It is done")
    row.get_by_role("button", name="Resume").click()
    says(page, "The pause of shop.tasks.*_order holds", "Reason: The prices are wrong")
    look(page, "still-paused")
    go(page, "Overview")
    says(page, "held by the pause of shop.tasks.*_order")
    look(page, "paused-kinds")
    page.locator(".attention").get_by_role("link", name="is paused").click()
    page.get_by_label("Why it ends").fill("The prices are right")
    page.get_by_role("button", name="Resume", exact=True).click()
    count(shop, 1, "price_order", "done")
