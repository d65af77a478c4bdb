"""The README's application, the first operation, and the app that the example shop's page adds."""

import os
import re
import sys
from datetime import timedelta
from types import SimpleNamespace

import httpx
import pytest
from django.contrib.auth import get_user_model
from django.db import connection, models
from django.test.utils import isolate_apps

from inventory import user_inventory
from inventory.models import Product
from operations import testing
from operations.http import tokens
from tests.docs.pages import blocks, read
from tests.lab.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("own_kinds")]


def test_the_application_in_the_readme_is_the_one_that_the_guides_run_on():
    files = "mysite/celery.py", "mysite/__init__.py"
    in_readme, in_guide = (
        [re.sub("  # .*", "", code) for _, file, code in blocks(read(page)) if file in files]
        for page in ("../README", "guides/tasks")
    )
    assert in_readme == in_guide
    assert len(in_guide) == len(files)


def test_the_settings_in_the_readme_are_those_that_the_guides_run_on():
    (settings,) = (code for _, file, code in blocks(read("../README")) if "settings" in file)
    lines = re.sub("  # .*", "", settings).splitlines()
    assert [line for line in lines if line not in read("install")] == []


def test_the_manual_names_the_worker_before_it_declares_an_operation():
    assert "`celery worker`" in read("topics/choosing").partition("\n@operation")[0]


@isolate_apps("inventory")
def test_the_first_operation_in_the_manual_works(db, monkeypatch):
    class Customer(models.Model):  # noqa: DJ008
        points = models.IntegerField(default=0)

        class Meta:
            app_label = "inventory"

    with connection.schema_editor() as editor:
        editor.create_model(Customer)
    Customer.objects.create(pk=7)
    monkeypatch.setitem(sys.modules, "shop.models", SimpleNamespace(Customer=Customer))
    code, call = (code for _, _, code in blocks(read("topics/choosing")) if "add_points" in code)
    enqueue = call.splitlines(keepends=True)[-1]
    exec(code + enqueue * 10, {"__name__": "shop"})  # noqa: S102
    testing.drain(crash=True)
    assert Customer.objects.get().points == 50


@pytest.mark.req("A1")
def test_a_gift_without_a_note_is_given_once(stack, tmp_path):
    (tmp_path / "gifts").mkdir()
    (tmp_path / "gifts" / "__init__.py").touch()
    for _, file, code in blocks(read("../purchases/README")):
        if file:
            (tmp_path / file).write_text(code)
    stack.env["PYTHONPATH"] = f"{tmp_path}{os.pathsep}{stack.env.get('PYTHONPATH', '')}"
    stack.env["EXTRA_APPS"] = "gifts"
    user = get_user_model().objects.create_user("demo")
    Product.objects.create(sku="pen", name="Pen", price_minor=100, currency="eur", available=5)
    stack.start(sandbox=False)
    headers = {
        "Authorization": f"Bearer {tokens.issue(user, 'test', timedelta(hours=1))}",
        "Idempotency-Key": "gift-1",
    }
    with httpx.Client(base_url=stack.api_url, headers=headers, timeout=60) as client:
        responses = [client.post("/api/v1/gifts", json={"sku": "pen"}) for _ in range(10)]
        assert responses[0].status_code == 202, responses[0].text
        assert responses[1].headers["Idempotent-Replayed"] == "true"
        assert len({response.json()["id"] for response in responses}) == 1
        location = responses[0].headers["Location"]
        wait_until(lambda: client.get(location).json()["state"] == "done")
        assert client.get(location).json()["result"] == {"sku": "pen"}
    assert Product.objects.get(sku="pen").available == 4
    assert user_inventory.read_inventory(user.pk).items == {"pen": 1}
