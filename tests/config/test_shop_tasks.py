"""The values of ``SHOP_TASKS``, and what ``config.legacy`` keeps for the older ones."""

import json

import pytest
from django.core.exceptions import ImproperlyConfigured

from config import shop_tasks
from sekali import env
from tests.inventory.shop_tasks import EVENT, SYNC

pytestmark = pytest.mark.slow

#: Uses the apps' routes without ``config.urls``, as a deployment's own URLconf may.
SHOW_ROUTES = """
import json
from inventory.urls import urlpatterns as inventory
from purchases.urls import urlpatterns as purchases
views = {str(url.pattern): url.callback.cls for url in inventory + purchases}
paths = ("inventory/sync", "stripe/events", "inventory/restock")
print(json.dumps([views[path]().get_kind().name for path in paths if path in views]))
"""
TASKS = [SYNC, EVENT, "celery:inventory.restock"]


def test_the_variable_is_a_flag_or_all(monkeypatch):
    monkeypatch.setattr(env, "VARIABLES", {})
    values = {"": False, "0": False, "No": False, "1": True, "TRUE": True, "All": "all"}
    for text, value in values.items():
        monkeypatch.setenv("SHOP_TASKS", text)
        assert shop_tasks.read() == value
    monkeypatch.setenv("SHOP_TASKS", "2")
    with pytest.raises(ImproperlyConfigured, match=r"SHOP_TASKS must be .* or all"):
        shop_tasks.read()


@pytest.mark.in_ci("all-*")
@pytest.mark.parametrize(
    ("value", "started"),
    [("", ["inventory.sync", "purchases.event"]), ("1", TASKS), ("all", TASKS)],
)
def test_the_apps_routes_start_what_the_deployment_has_chosen(stack, value, started):
    stack.env["SHOP_TASKS"] = value
    assert json.loads(stack.manage("shell", "-v0", "-c", SHOW_ROUTES)) == started
