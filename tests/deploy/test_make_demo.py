"""``make demo``."""

import json
import re
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import httpx
import pytest
from django.urls import reverse

from deploy.local import TREE, make_demo
from deploy.local.demo_client import Shop
from inventory.models import Inventory
from operations.models import DeadLetter, Operation
from tests.inventory.shop_tasks import REVIEW, SYNC, add_role
from tests.lab.processes import FLOWER_LOGIN, Stack
from tests.lab.waiting import wait_until

pytestmark = pytest.mark.slow


def run_demo(run_env: Path) -> subprocess.CompletedProcess[str]:
    options = ("--purchases", "30", "--run-env", str(run_env))
    return subprocess.run(
        [sys.executable, "-m", "deploy.local.make_demo", *options],
        cwd=TREE,
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )


def test_without_a_platform_it_names_the_remedy(tmp_path: Path) -> None:
    done = run_demo(tmp_path / "run.env")
    assert done.returncode == 1
    assert "make up" in done.stderr


def test_following_calls_survives_a_busy_api_but_reports_other_errors(monkeypatch):
    statuses, call = iter([503, 429, 200, 500]), {"id": "a", "state": "done"}

    def respond(_transport, _request):
        return httpx.Response(
            next(statuses), headers={"Retry-After": "0"}, json={"results": [call]}
        )

    monkeypatch.setattr(httpx.HTTPTransport, "handle_request", respond)
    with closing(Shop({"API_URL": "http://shop.invalid", "USER_TOKEN": "token"})) as shop:
        assert make_demo._follow(shop, {"a"}) == [call]
        with pytest.raises(httpx.HTTPStatusError, match="500"):
            make_demo._follow(shop, {"a"})


def linked_call(step):
    (id,) = re.findall(r"/operation/([\w-]+)/", step)
    assert reverse("admin:operations_operation_change", args=[id]) in step
    return Operation.objects.get(pk=id)


def assert_story_of_tasks(output):
    """Compare the five steps before the purchases with the calls that they link."""
    _, copies, retries, lease, cache, dead, _ = re.split(r"\n\d\. ", output)
    assert "4 requests made 1 review and 1 call." in copies
    assert linked_call(copies) == Operation.objects.get(kind=REVIEW)
    assert "done after 3 attempts" in retries
    assert linked_call(retries).history.filter(outcome="retry").count() == 2
    assert "the second waited without using a retry" in lease
    assert (linked_call(lease).attempts, linked_call(lease).result) == (1, {"delivered": 0})
    before, meanwhile, after = map(int, re.findall(r"(\d+) pieces", cache.replace(",", "")))
    assert (meanwhile, after) == (before, before + 5)
    assert linked_call(cache).result == {"delivered": 5}
    assert "dead after 4 attempts" in dead
    assert "Flower counts 1 dead letter." in dead


@pytest.mark.release
def test_each_purchase_is_paid_once(stack: Stack, tmp_path: Path) -> None:
    stack.env["WORKER_REMOTE_CONTROL"] = "1"
    tokens = json.loads(stack.manage("demo"))
    stack.start(workers=0)
    add_role(stack, "worker")
    add_role(stack, "restocking")
    run_env = tmp_path / "run.env"
    variables = {**tokens, "API_URL": stack.api_url, "SANDBOX_URL": stack.sandbox_url}
    variables |= {"FLOWER_URL": stack.add_flower(), "FLOWER_BASIC_AUTH": ":".join(FLOWER_LOGIN)}
    run_env.write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
    done = run_demo(run_env)
    assert done.returncode == 0, done.stdout + done.stderr
    assert_story_of_tasks(done.stdout)
    assert "for 30 purchases made 30 operations" in done.stdout
    assert "\n0 were paid twice." in done.stdout
    retried = re.search(r"(\d+) needed more than one attempt", done.stdout)
    assert retried
    assert int(retried[1]) > 0

    assert f"{stack.api_url}/admin/operations/overview/" in done.stdout
    assert stack.api_url + reverse("admin:operations_deadletter_changelist") in done.stdout
    letter = DeadLetter.objects.get(kind=SYNC, state="open")
    assert (letter.category, letter.dependency) == ("dependency", "supplier")
    stack.manage(*re.findall(r"manage\.py (.*)", done.stdout)[0].split())
    wait_until(Inventory.objects.filter(revision=1).exists)
