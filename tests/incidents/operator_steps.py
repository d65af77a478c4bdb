"""What an operator does and sees in the admin during an incident."""

from playwright.sync_api import expect

from tests.lab.admin_in_browser import HIDDEN_AT_THE_SIDE
from tests.lab.chromium import picture
from tests.lab.waiting import wait_until


def look(page, name):
    """Nothing is out of sight on a phone, and no task has its prefix."""
    page.wait_for_load_state()  # after a click, the text may be there before the style sheets
    assert "celery:" not in page.locator("#content").inner_text()
    picture(page, f"{name}-light")
    page.emulate_media(color_scheme="dark")
    picture(page, f"{name}-dark")
    page.emulate_media(color_scheme="light")
    page.set_viewport_size({"width": 390, "height": 800})
    picture(page, f"{name}-phone")
    hidden, width = page.evaluate(f"[{HIDDEN_AT_THE_SIDE}, document.documentElement.scrollWidth]")
    page.set_viewport_size({"width": 1280, "height": 800})
    assert (hidden, width) == ([], 390)


def go(page, section):
    tab = "Queues and workers" if section in ("Queues", "Workers") else section
    page.get_by_label("Sekali").get_by_role("link", name=tab, exact=True).click()
    if section == "Workers":
        page.get_by_label("Pages of this tab").get_by_role("link", name=section).click()
    page.wait_for_load_state()


def click(page, name):
    content = page.locator("#content")
    content.get_by_role("link", name=name).or_(
        content.get_by_role("button", name=name)
    ).first.click()
    page.wait_for_load_state()


def search(page, text):
    go(page, "Calls")
    page.locator("[name=q]").fill(text)
    click(page, "Search")


def says(page, *texts):
    for text in texts:
        expect(page.locator("#main")).to_contain_text(text)


def comes_to_say(page, text):
    wait_until(lambda: page.reload() and text in page.locator("#main").inner_text(), every=0.5)


def count(shop, number, task, state):
    rows = f"Operation.objects.filter(kind__endswith={task!r}, state={state!r})"
    wait_until(lambda: int(shop.do(f"print({rows}.count())")) == number, every=0.2)


def succeeds(shop, id):
    result = f"ship_order.AsyncResult({id!r})"
    wait_until(lambda: shop.do(f"print({result}.state)") == "SUCCESS", every=0.2)
    return shop.do(f"print({result}.result)")
