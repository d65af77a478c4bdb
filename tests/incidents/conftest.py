import shutil
from pathlib import Path

import pytest

from tests.docs.pages import new_project, open_shell
from tests.lab.chromium import browser, new_context

__all__ = ["browser"]

_OPERATOR = """
from django.core.management import call_command
call_command("migrate", verbosity=0)
ada = User.objects.create_user("ada", password="first-program", is_staff=True)
ada.groups.add(Group.objects.get(name="operator"))
"""


@pytest.fixture(scope="module")
def shop(lab, tmp_path_factory):
    """The project with one worker, and with the admin that its module ``console`` adds."""
    for server in (lab.postgres, lab.broker):
        server.start()
    lab.broker.flush()
    database = lab.postgres.create("incidents")
    with new_project(lab, tmp_path_factory.mktemp("incidents"), database) as shop:
        shutil.copytree(Path(__file__).parent / "project", shop.path, dirs_exist_ok=True)
        shop.env |= {"REDIS_URL": lab.broker.url, "C_FORCE_ROOT": "1"}
        shop.env["DJANGO_SETTINGS_MODULE"] = "mysite.console"
        with open_shell(shop) as shell:
            shell(_OPERATOR)
            address = f"127.0.0.1:{lab.port()}"
            shop.url = f"http://{address}/admin/"
            shop.start(
                f"manage.py runserver {address} --insecure --noreload", url=f"{shop.url}login/"
            )
            shop.env = shop.env | {"DJANGO_SETTINGS_MODULE": "mysite.settings"}
            shop.do = lambda code: shell(f"from shop.tasks import *\n{code}").strip()
            worker = "-m celery -A mysite worker -l INFO --without-mingle --without-gossip"
            shop.worker = lambda options: shop.start(f"{worker} {options}", ready=" ready.")
            shop.worker("-n celery@app-1 -c 2")
            yield shop


@pytest.fixture(scope="module")
def page(shop, browser):
    with new_context(browser) as context:
        page = context.new_page()
        page.goto(shop.url)
        page.get_by_label("Username").fill("ada")
        page.get_by_label("Password").fill("first-program")
        page.get_by_role("button", name="Log in").click()
        page.get_by_role("link", name="Overview", exact=True).click()
        yield page
