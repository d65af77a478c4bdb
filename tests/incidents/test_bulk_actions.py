"""Three incidents that take an action on many calls, or a call by hand, in Chromium.

The project has only its own Celery workers.
"""

import signal
import subprocess

import pytest
from playwright.sync_api import expect

from tests.incidents.operator_steps import click, comes_to_say, count, go, look, says, succeeds
from tests.lab.waiting import PATIENCE, wait_until

pytestmark = pytest.mark.release


def show_calls(page, task, tab):
    go(page, "Calls")
    page.locator("select[name=kind]").select_option(label=f"shop.tasks.{task}")
    click(page, "Search")
    page.get_by_label("States").get_by_role("link", name=tab).click()
    page.wait_for_load_state()


def test_one_customer_starves_the_others(shop, page):
    (hold := shop.path / "large-customer").touch()
    shop.do("for part in range(30): export.delay(4711, part); export.delay(customer_id='4711')")
    other = shop.do("print(export.delay(47110, 4711))")
    count(shop, 2, ".export", "running")
    show_calls(page, "export", "Queued")
    says(page, other)
    click(page, "Group by argument")
    expect(page.get_by_role("row", name="4711 58")).to_be_visible()
    look(page, "values")
    page.get_by_role("link", name="4711", exact=True).first.click()
    expect(page.get_by_label("Argument")).to_have_value("customer_id=4711")
    look(page, "one-customer")
    click(page, "Cancel all")
    expect(page.locator(".numbers")).to_contain_text("58")
    says(page, "The cancel begins at once")
    page.get_by_label("Reason").fill("Sent by mistake")
    look(page, "cancel-all")
    click(page, "Cancel all")
    comes_to_say(page, "58 of 58")
    look(page, "cancelled")
    count(shop, 58, ".export", "cancelled")
    hold.unlink()
    assert succeeds(shop, other) == "47110"
    count(shop, 3, ".export", "done")


def test_one_option_keeps_a_customer_from_starving_the_others(shop):
    """The test above is the control: without the option, the other customer waits."""
    (hold := shop.path / "large-customer").touch()
    shop.do("for part in range(100): fair_export.delay(4711, part)")
    count(shop, 1, "fair_export", "running")
    for customer in (1, 2):
        assert succeeds(shop, shop.do(f"print(fair_export.delay({customer}))")) == str(customer)
    count(shop, 99, "fair_export", "pending")
    hold.unlink()
    count(shop, 102, "fair_export", "done")


def test_a_run_that_succeeded_with_a_wrong_result(shop, page):
    shop.do("for order in (7, 7, 7, 7, 8): (price_order.s(order) | ship_order.s()).delay()")
    count(shop, 5, "ship_order", "done")
    shop.do(
        "from operations.celery.calls.message import erased\n"
        "row = Operation.objects.filter(payload__args=[7]).first()\n"
        "Operation.objects.filter(pk=row.pk).update(payload=erased(row.payload))"
    )
    show_calls(page, "price_order", "Done")
    page.get_by_text("More filters").click()
    page.get_by_label("Argument").fill("order_id=7")
    page.get_by_label("Accepted").select_option(label="Last day")
    click(page, "Search")
    click(page, "Run all again")
    says(page, "1 cannot run again, because the arguments were erased", "a second time")
    page.get_by_label("Reason").fill("Wrong prices")
    page.get_by_label("Canary").fill("1")
    page.get_by_label("Rate").fill("0")
    click(page, "Run all again")
    says(page, "The rate must be at least")
    page.get_by_label("Rate").fill("0.01")
    look(page, "run-all-again")
    click(page, "Run all again")
    comes_to_say(page, "1 of 3")
    click(page, "Pause")
    says(page, "Paused")
    look(page, "paused-run")
    page.get_by_label("Calls per second").fill("5")
    click(page, "Resume")
    comes_to_say(page, "3 of 3")
    count(shop, 8, "price_order", "done")
    assert shop.do("print(Operation.objects.filter(kind__endswith='ship_order').count())") == "5"
    show_calls(page, "price_order", "Done")
    page.locator("#result_list").get_by_role("link", name="shop.tasks.price_order").first.click()
    says(page, "It repeats", "Wrong prices")


def test_a_task_must_run_now(shop, page):
    go(page, "Calls")
    expect(page.get_by_role("link", name="Run a task by hand")).to_have_count(0)
    shop.do(
        "permission = Permission.objects.get(codename='start_operation')\n"
        "User.objects.get().user_permissions.add(permission)"
    )
    page.reload()
    click(page, "Run a task by hand")
    page.get_by_label("Task").select_option(label="shop.tasks.send_invoice")
    click(page, "Continue")
    typed = {"customer_id": "x", "email": "ada@example.org", "Reason": "Asked by support"}
    for label, text in typed.items():
        page.get_by_label(label).fill(text)
    click(page, "Check the values")
    expect(page.locator(".form-row", has_text="customer_id")).to_contain_text("Enter a whole")
    look(page, "by-hand")
    page.get_by_label("customer_id").fill("4711")
    click(page, "Check the values")
    expect(page.get_by_role("row", name="customer_id")).to_contain_text("4711 (int)")
    # A browser may drop the first of two quick submissions, so both are sent here.
    first, second = page.locator(".form-card").evaluate(
        """form => Promise.all([1, 2].map(async () =>
            (await fetch(location.href, {method: "POST", body: new FormData(form)})).url))"""
    )
    click(page, "Run it now")
    assert first == second == page.url
    count(shop, 1, "send_invoice", "done")
    comes_to_say(page, "Asked by support")
    assert shop.do("print(AuditEntry.objects.filter(action='operation.start').count())") == "1"


def test_the_worker_finishes_the_run_of_a_killed_command(shop, tmp_path):
    shop.do("for _ in range(20): build_report.delay('killed')")
    (tmp_path / "run.decided").write_text("kill")
    cancel = "sekali calls bulk-cancel *.build_report --where month=killed --reason Killed"
    ended = subprocess.run(
        [shop.python, "manage.py", *cancel.split()],
        cwd=shop.path,
        env=shop.env | {"CRASH_DIR": str(tmp_path)},
        timeout=PATIENCE,
        check=False,
    )
    assert ended.returncode == -signal.SIGKILL
    shop.do("build_report.delay('killed')")
    run = "ReplayRun.objects.get(reason='Killed')"
    wait_until(lambda: shop.do(f"print({run}.state, {run}.succeeded)") == "done 20", every=0.2)
    count(shop, 1, "build_report", "pending")
    assert shop.do("print(AuditEntry.objects.filter(reason='Killed').count())") == "21"
