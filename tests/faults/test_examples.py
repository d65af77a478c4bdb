"""The tasks of the guide, the recipes and the shop are tried, and give no open finding."""

import os
import re
import shutil
from pathlib import Path

import pytest

from deploy.local import TREE
from tests.docs.pages import blocks, new_project, pages_in, read
from tests.faults.audit import run_pytest
from tests.recipes.project import open_site

pytestmark = pytest.mark.release

MANUAL = Path(__file__).parent / "manual"
OPTIONS = "--sekali-faults", "--reuse-db", "-p", "no:cacheprovider"
TEST_SETTINGS = """
from mysite.settings import *

SEKALI_REDIS_URL = CELERY_BROKER_URL = "memory://"
DATABASES["default"]["TEST"] = {"NAME": DATABASES["default"]["NAME"]}
"""
PROVIDER = """
class Rejected(Exception): ...
def charge(total, idempotency_key): ...
def instruct(warehouse_id, idempotency_key): ...
locate = quantity = skus = None
"""


def assert_quiet(audit):
    assert (audit.exit_code, audit.ids) == (0, []), audit.output
    assert "Inconclusive" not in audit.output, audit.output
    assert "never called" not in audit.output, audit.output


def assert_all_tried(audit):
    tried, tasks = re.search(r"Tried (\d+) of (\d+) durable", audit.text).groups()
    assert tried == tasks != "0", audit.output


def test_the_guide(project):
    apps = []
    for page in pages_in("guides"):
        app = page.partition("/")[2].replace("-", "_")
        files = [each[1:] for each in blocks(read(page)) if each[1].startswith("shop/")]
        if any(file == "shop/tasks.py" for file, _ in files):
            apps.append(app)
            for file in "__init__", "provider", "supplier":
                project.append(f"{app}/{file}.py", PROVIDER * (file != "__init__"))
            for file, code in files:
                project.append(app + file[4:], re.sub(r"\bshop(?=\.| import)", app, code))
    project.append("mysite/settings.py", f"INSTALLED_APPS[-1:] = {apps}")
    shutil.copy(MANUAL / "check_guide.py", project.path)
    effects = "sekali_effects=habits.provider.charge leases.supplier.instruct"
    audit = run_pytest(project, "--sekali-faults", "-o", effects, "check_guide.py")

    assert_quiet(audit)
    assert_all_tried(audit)


def test_the_recipes(lab, tmp_path_factory):
    with open_site(lab, None, tmp_path_factory.mktemp("audited_recipes")) as site:
        project = site.project
        project.append("mysite/test_settings.py", TEST_SETTINGS)
        shutil.copy(MANUAL / "check_recipes.py", project.path)
        # The page names this limit: "The new token is lost if it can't be saved."
        accepted = "sekali_accepted=crm.tasks.copy_contacts:repeated:POST A limit."
        options = *OPTIONS, "--ds=mysite.test_settings", "-o", accepted
        audit = run_pytest(project, *options, "check_recipes.py")

    assert_quiet(audit)
    assert_all_tried(audit)
    assert "0 open findings, 0 notes, 1 accepted." in audit.text


def test_the_shop(lab, migrated_template, tmp_path):
    lab.postgres.start()
    database = lab.postgres.create("test_audited_shop", migrated_template)
    project = new_project(lab, tmp_path, database)
    project.env = os.environ | {"PYTHONPATH": str(TREE), "EXTRA_APPS": ""}
    project.env |= {"DATABASE_URL": database.replace("/test_audited", "/audited")}
    project.env |= dict.fromkeys(["BROKER_URL", "LOCKS_URL", "CACHE_URL"], "memory://")
    shutil.copy(MANUAL / "check_shop.py", project.path)
    effects = "sekali_effects=inventory.supplier.order"
    audit = run_pytest(project, *OPTIONS, "--ds=config.settings", "-o", effects, "check_shop.py")

    assert_quiet(audit)
    untried = re.search("no passing test ran.*", audit.text)[0]
    for task in "verify_review", "sync_inventory", "inventory.restock", "handle_stripe_event":
        assert not re.search(rf"(tasks\.| ){task}\b", untried)
    assert "no conclusive fault" not in audit.output
