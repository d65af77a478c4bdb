"""Chromium double-clicks forms that change the session or end with a page, on real web servers."""

import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import psycopg
import pytest
from playwright.sync_api import Error, expect

from deploy.local import TREE
from deploy.local.ports import HOST
from tests.host.installation import WHEEL, HostProject
from tests.lab.chromium import browser, new_context, picture
from tests.lab.processes import answers
from tests.lab.waiting import wait_until

__all__ = ["browser"]

pytestmark = pytest.mark.release

SERVERS = {
    "gunicorn": "-m gunicorn django.core.wsgi:get_wsgi_application() --threads 4 -b {host}:{port}",
    "uvicorn": "-m uvicorn django.core.asgi:get_asgi_application --factory --host {host} "
    "--port {port}",
}
WAITING = """
SELECT count(*) FROM pg_locks JOIN pg_database ON database = pg_database.oid
WHERE locktype = 'advisory' AND datname = current_database() AND objsubid = 2
"""


class BrowserCheckout:
    def __init__(self, project, database, page, server):
        self.project, self.database, self.page = project, database, page
        port = project.lab.port()
        self.url = f"http://{HOST}:{port}"
        arguments = SERVERS[server].format(host=HOST, port=port)
        self.server = project.start(arguments, url=f"{self.url}/thanks")

    def ask(self, sql):
        return [value for (value,) in self.database.execute(sql)]

    def runs(self):
        names = self.ask("SELECT name FROM auth_group WHERE name LIKE '% %-%'")  # not Sekali's own
        return sorted(name.rpartition(" ")[0] for name in names)

    def double_click(self, page, button):
        """The second click comes while the first one's view runs."""
        directory = self.project.path

        def arrivals():
            return len([*directory.glob("arrived-*")])

        before = arrivals()
        (directory / "closed").touch()
        page.get_by_role("button", name=button, exact=True).hover()
        for clicks in (1, 2):
            page.mouse.down()
            page.mouse.up()
            wait_until(lambda n=clicks: arrivals() - before + self.ask(WAITING)[0] == n)
        (directory / "closed").unlink()

    def expect(self, text):
        expect(self.page.get_by_text(text)).to_have_count(1)
        expect(self.page).to_have_title("The script has run")

    def check_out(self):
        self.page.goto(f"{self.url}/cart")
        self.double_click(self.page, "Send")
        self.expect("Thank you for your order.")
        self.expect("Cart: empty")

    def apply(self):
        self.page.goto(f"{self.url}/apply")
        for step, answer in enumerate(("Yes", "no")):
            self.page.locator(f"[name='{step}-answer']").fill(answer)
            self.double_click(self.page, "Send")
        self.expect("Yes and no")

    def upload(self):
        self.page.goto(f"{self.url}/upload")
        file = {"name": "a.txt", "mimeType": "text/plain", "buffer": bytes(3_000_000)}
        self.page.locator("[name=file]").set_input_files(file)
        self.double_click(self.page, "Send")
        self.expect("Received 3000000 bytes.")
        picture(self.page, "form-page")

    def add_in_popup(self):
        self.page.goto(f"{self.url}/enter")
        self.page.goto(
            f"{self.url}/admin/auth/user/{self.ask('SELECT id FROM auth_user')[0]}/change/"
        )
        with self.page.expect_popup() as opened:
            self.page.locator("#add_id_groups").click()
        opened.value.get_by_label("Name").fill("popup")
        self.double_click(opened.value, "Save")
        expect(self.page.locator("#id_groups_to option", has_text="popup")).to_have_count(1)

    def check_out_with_kill(self):
        """The process dies after the commit, before Django has saved the session."""
        self.page.goto(f"{self.url}/cart")
        kill = self.project.path / "kill"
        kill.touch()
        self.page.get_by_role("button", name="Send").click(no_wait_after=True)
        wait_until(lambda: not kill.exists() and self.runs().count("order pen") == 2)

        def has_result():
            self.server.start()  # gunicorn replaces its worker, and nothing replaces uvicorn
            with suppress(Error):
                shown = self.page.evaluate("location.href")
                if shown.startswith("chrome-error:") and answers(f"{self.url}/thanks"):
                    self.page.reload()
                return shown.endswith("/thanks")

        wait_until(has_result, every=0.2)
        self.expect("Thank you for your order.")
        self.expect("Cart: empty")


@pytest.fixture
def open_shop(lab, postgres, browser, tmp_path):
    @contextmanager
    def start(server, sessions, *, saves_always="", is_protected="1"):
        for package in WHEEL:
            (tmp_path / package).symlink_to(TREE / package)
        env = {
            "PYTHONPATH": f"{tmp_path}:{Path(__file__).parent / 'checkout'}",
            "DJANGO_SETTINGS_MODULE": "settings",
            "SESSIONS": sessions,
            "SAVE_ALWAYS": saves_always,
            "PROTECTED": is_protected,
        }
        url = postgres.create(f"checkout_{tmp_path.name[-8:]}")
        with (
            HostProject(lab, sys.executable, tmp_path, url, **env) as project,
            psycopg.connect(url, autocommit=True) as database,
            new_context(browser) as context,
        ):
            project.run("-m", "django", "migrate")
            yield BrowserCheckout(project, database, context.new_page(), server)

    return start


@pytest.mark.timeout(900)
@pytest.mark.parametrize("server", SERVERS)
@pytest.mark.parametrize(
    ("sessions", "options"),
    [("db", {}), ("cache", {"saves_always": "1"}), ("signed_cookies", {})],
    ids=["database", "cache, saved always", "cookies"],
)
def test_each_form_counts_once(open_shop, server, sessions, options):
    with open_shop(server, sessions, **options) as shop:
        shop.check_out()
        shop.apply()
        shop.upload()
        shop.add_in_popup()
        shop.check_out_with_kill()
        assert shop.runs() == ["order pen", "order pen", "popup", "step 0", "step 1", "upload"]


def test_without_the_decorator_the_checkout_charges_twice(open_shop):
    with open_shop("gunicorn", "db", is_protected="") as shop:
        shop.check_out()
        wait_until(lambda: shop.runs() == ["order pen"] * 2)
