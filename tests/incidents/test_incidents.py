"""Five incidents in Chromium, in Django's own theme. ``$SCREENSHOTS`` gets their pictures."""

import pytest
from playwright.sync_api import expect

from tests.incidents.operator_steps import (
    click,
    comes_to_say,
    count,
    go,
    look,
    says,
    search,
    succeeds,
)
from tests.lab.waiting import PATIENCE, wait_until

pytestmark = pytest.mark.release


def backdate(shop, id, *columns):
    shop.do(
        "from datetime import *\nthen = datetime.now(UTC) - timedelta(hours=3)\n"
        f"Operation.objects.filter(pk={id!r}).update(**dict.fromkeys({columns}, then))"
    )


def test_what_happened_for_a_customer(shop, page):
    shop.do(
        "send_invoice.delay(4711, 'ada@example.org'); send_invoice.delay(47110, 'b@example.org')"
    )
    failed = shop.do("print(send_invoice.delay(4711, 'ada.example.org', 'open-sesame'))")
    count(shop, 2, "send_invoice", "done")
    count(shop, 1, "send_invoice", "dead")
    search(page, "open-sesame")
    says(page, "Nothing matches")
    search(page, "4711")
    expect(page.locator("#result_list tbody tr")).to_have_count(2)
    says(page, 'customer_id=4711, email="ada@example.org"', "token=[hidden]", "celery@app-1")
    assert "open-sesame" not in page.content()
    look(page, "search")
    click(page, failed)
    says(page, failed, "celery@app-1", "Run time", "Traceback", "for the session [hidden]")
    look(page, "call")
    page.locator(".situation").get_by_role("link", name="Dead letter").click()
    says(page, "Arguments")
    look(page, "letter")
    click(page, "Edit and replay")
    page.get_by_label("email").fill("ada@example.com")
    page.get_by_label("Reason").fill("A typo in the address")
    click(page, "Show what changes")
    expect(page.locator("ins")).to_have_text(['"ada@example.com" (str)'])
    assert "open-sesame" not in page.content()
    look(page, "edit")
    click(page, "Replay with these arguments")
    assert succeeds(shop, failed) == "{'sent_to': 'ada@example.com'}"
    assert "open-sesame" in shop.do(f"print(Operation.objects.get(pk={failed!r}).payload)")


def test_a_broken_chain(shop, page):
    (shop.path / "bad-deploy").touch()
    last = shop.do("print((price_order.s(77) | charge_card.s() | ship_order.s()).delay())")
    count(shop, 1, "charge_card", "dead")
    search(page, "770")
    click(page, "shop.tasks.charge_card")
    says(page, "KeyError", "Unknown. It is not atomic", "price_order", "ship_order")
    look(page, "chain")
    (shop.path / "bad-deploy").unlink()
    page.locator(".situation").get_by_role("link", name="Replay").click()
    click(page, "Replay dead letter")
    assert succeeds(shop, last) == "shipped for 770"


def test_a_bad_deploy(shop, page):
    (shop.path / "bad-deploy").touch()
    ids = shop.do("for amount in range(12): print(charge_card.delay(amount))").split()
    count(shop, 12, "charge_card", "dead")
    go(page, "Overview")
    says(page, "Needs attention", "Finished in the last hour")
    assert "celery.chord_unlock" not in page.content()
    look(page, "overview")
    go(page, "Dead letters")
    click(page, "KeyError")
    look(page, "cause")
    click(page, "Replay all")
    says(page, "12 may have had effects")
    assert "None of them" not in page.content()
    look(page, "replay")
    (shop.path / "bad-deploy").unlink()
    click(page, "Replay dead letters")
    assert [int(succeeds(shop, id)) for id in ids] == list(range(12))


def test_a_queue_without_a_worker(shop, page):
    id = shop.do("print(build_report.delay('2026-03'))")
    backdate(shop, id, "created_at", "not_before")
    go(page, "Overview")
    page.locator(".attention").get_by_role("link", name="reports").click()
    row = page.get_by_role("row", name="reports")
    expect(row).to_contain_text("no worker")
    expect(row).to_contain_text("--queues reports")
    look(page, "queues")
    row.get_by_role("link", name="1", exact=True).click()
    click(page, id)
    says(page, "no worker serves its queue reports")
    shop.worker("-n reports@app-2 -Q reports -P threads -c 3")
    assert succeeds(shop, id) == "2026-03"
    go(page, "Workers")
    comes_to_say(page, "0 of 3")
    assert "no heartbeat" not in page.content()


def test_a_task_that_hangs(shop, page):
    shop.do("for _ in range(25): sync_stock.delay(0)")
    count(shop, 25, "sync_stock", "done")
    id = shop.do(f"print(sync_stock.delay({10 * PATIENCE}))")
    count(shop, 1, "sync_stock", "running")
    backdate(shop, id, "started_at")
    go(page, "Overview")
    expect(page.locator(".attention")).to_contain_text("shop.tasks.sync_stock")
    go(page, "Workers")
    says(page, "prefork", "1 of 2", "unusually long")
    look(page, "workers")
    click(page, "shop.tasks.sync_stock")
    says(page, "It may hang")
    look(page, "hang")
    click(page, "Cancel")
    says(page, "does not stop one that is running, unless it has steps")
    page.go_back()
    click(page, "Terminate")
    page.get_by_label("Reason").fill("The supplier never responds")
    look(page, "terminate")
    click(page, "Terminate")
    count(shop, 1, "sync_stock", "cancelled")
    comes_to_say(page, "The supplier never responds")
    says(page, "terminated while it ran", "Run time")
    state = f"print(sync_stock.AsyncResult({id!r}).state)"
    wait_until(lambda: shop.do(state) == "REVOKED")


def test_the_page_follows_a_task_until_it_is_killed(shop, page):
    shop.do("Permission.objects.get(codename='view_attemptlog').user_set.set(User.objects.all())")
    (pages := shop.path / "pages").write_text("60")
    id = shop.do("print(render_catalogue.delay())")
    # Only the primary key leads to the same call for ever. The id of a chain does not.
    with page.expect_request(lambda request: request.resource_type == "fetch") as refresh:
        page.goto(f"{shop.url}operations/operation/{id}/change/")
    assert page.locator("[name=_selected_action]").input_value() in refresh.value.url
    says(page, "Log of attempt 1 so far", "rendered page 60")
    look(page, "live")
    log, typed = page.locator("[id^=log-] pre"), page.get_by_role("search").locator("input")
    log.evaluate("log => log.scrollTop = log.scrollHeight")
    pages.write_text("70")
    says(page, "rendered page 70")
    assert log.evaluate("log => log.scrollHeight - log.scrollTop - log.clientHeight") < 2

    typed.fill("4711")
    page.get_by_text("The stored message").click()
    log.evaluate("({firstChild: text}) => getSelection().setBaseAndExtent(text, 13, text, 22)")
    log.evaluate("log => log.scrollTop = 40")
    pages.write_text("80")
    says(page, "rendered page 80")
    shop.do(f"Operation.objects.filter(pk={id!r}).update(losses=2)")
    pages.unlink()
    expect(page.locator(".situation.state-dead")).to_contain_text("signal 9 (SIGKILL)")
    assert log.evaluate("log => [log.scrollTop, String(getSelection())]") == [40, "INFO shop"]
    expect(typed).to_have_value("4711")
    expect(page.locator("#progress details[open]")).to_have_count(2)
    look(page, "killed")
    followed = page.locator(".timeline").inner_html()
    page.reload()
    assert page.locator(".timeline").inner_html() == followed


def test_beat_and_a_stored_schedule(shop, page):
    shop.env = shop.env | {"BEAT": "1"}
    beat = shop.start("-m celery -A mysite beat -l INFO", ready="Sending due task")
    go(page, "Schedules")
    wait_until(lambda: page.reload() and page.locator("#beat .state-done").count(), every=0.5)
    beat.stop()
    shop.do("Node.objects.filter(role='beat').update(seen_at='2020-01-01T00:00Z')")
    comes_to_say(page, "Beat is not running")
    shop.do("User.objects.update(is_superuser=True)")
    page.reload()
    click(page, "Add a schedule")
    page.get_by_label("Task").select_option(label="shop.tasks.price_order")
    typed = {
        "Name": "prices",
        "Every": "00:00:02",
        "Arguments": '{"order_id": 31}',
        "Reason": "New",
    }
    for label, text in typed.items():
        page.get_by_label(label).fill(text)
    click(page, "Save")
    says(page, "Saved: prices")
    look(page, "schedules")
    wait_until(lambda: shop.do("print(Operation.objects.filter(result=310).exists())") == "True")


@pytest.mark.parametrize("place", [0, 99], ids=["before", "after"])
def test_cachalot_caches_the_projects_tables_but_not_ours(shop, place):
    settings = f"from mysite.settings import *\nINSTALLED_APPS.insert({place}, 'cachalot')"
    shop.append(f"cached{place}.py", settings)
    code = f"""
import psycopg
before = Group.objects.count(), AuditEntry.objects.count()
with psycopg.connect() as other:
    other.execute("INSERT INTO auth_group (name) VALUES ('unseen {place}')")
    other.execute('''INSERT INTO operations_auditentry (at, author_name, action, subject, reason)
        VALUES (now(), '', '', '', '')''')
print(Group.objects.count() - before[0], AuditEntry.objects.count() - before[1])
"""
    assert shop.manage("shell", f"--settings=cached{place}", "-v0", "-c", code) == "0 1\n"
