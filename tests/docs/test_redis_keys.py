"""The pages that delete Sekali's Redis keys name all of them, and none of a project's."""

import re
from fnmatch import fnmatchcase

import pytest

from deploy.local import TREE
from locks.leases.backends.valkey import keys
from tests.docs.pages import new_project, on_test_servers, read
from tests.docs.reader import Reader
from tests.host.installation import WHEEL
from tests.lab.waiting import PATIENCE

PAGES = pytest.mark.parametrize("page", ["deploy", "runbook/restore"])
PROJECTS = ["locks:job:1", "locks:leases", "locks:fences:1", "celery", "_kombu.binding.celery"]


def spared(page, names):
    text = re.search(r"(?s)match these patterns:(.*?`)\.\n", read(page))[1]
    patterns = re.findall("`(.+?)`", text)
    return [name for name in names if not any(fnmatchcase(name, each) for each in patterns)]


@PAGES
def test_a_projects_own_keys_are_spared(page):
    assert spared(page, PROJECTS) == PROJECTS


@PAGES
def test_each_key_of_the_lease_server_is_named(page):
    """Some of these keys live for a second, so the test below may not see them."""
    names = [
        value("a") if callable(value) else value + "a" * value.endswith(":")
        for name, value in vars(keys).items()
        if name != "PREFIX" and not name.startswith("_")
    ]
    assert "locks:lease:a" in names
    assert spared(page, names) == []


def test_no_other_module_names_a_key_of_the_lease_server():
    files = [path for name in WHEEL for path in (TREE / name).rglob("*")]
    naming = [
        path.name
        for path in files
        if path.suffix in (".py", ".lua")
        and re.search(r"""["']locks:|\bkeys\.PREFIX""", path.read_text())
    ]
    assert naming == ["keys.py"]


SETTINGS = """
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "mysite"}}
INSTALLED_APPS += ["shop"]
SEKALI_REDIS_URL = "redis://localhost:6379/0"
"""
OPERATIONS = """
from locks.cache import cached
from operations import Dependency, operation

COURIER = Dependency("courier", connect_timeout=2, total_timeout=10)

@cached(ttl=600)
def price(sku):
    return 1

@operation(resource="order", dependencies=["courier"])
def ship() -> int:
    with COURIER.call():
        return price("pen")

@operation
def unserved() -> None: ...
"""
USE = f"""
from locks import Lease
from shop.operations import price, ship, unserved

ship.enqueue().wait(timeout={PATIENCE})
unserved.enqueue()
price("ink")
lease = Lease("report", ttl=600)
assert lease.acquire() and lease.fence
assert not Lease("report", ttl=600, wait=0.1).acquire()
"""


@pytest.mark.slow
def test_each_key_of_a_running_project_is_named(lab, postgres, broker, migrated_template, tmp_path):
    project = new_project(lab, tmp_path, postgres.create("redis_keys", migrated_template))
    with Reader(project) as reader:
        reader.run_command("django-admin startproject mysite .")
        reader.write(read("install"))
        project.append("mysite/settings.py", on_test_servers(SETTINGS, project))
        project.append("shop/__init__.py", "")
        project.append("shop/operations.py", OPERATIONS)
        project.env |= {"C_FORCE_ROOT": "1"}
        reader.start_worker("manage.py sekali_worker -c 1 --queues shop.operations.ship")
        reader.shell(USE)
        with broker.client() as client:
            # kombu shares one key among all applications on a broker.
            names = {name.decode() for name in client.scan_iter()} - {"_kombu.binding_deadlines"}
    for start in ("sekali:1:", "sekali:dependency:", "sekali.op.shop.", "locks:lease:"):
        assert any(name.startswith(start) for name in names), (start, names)
    assert spared("deploy", names) == spared("runbook/restore", names) == []
