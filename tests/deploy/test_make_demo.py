"""``make demo``."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from django.urls import reverse

from deploy.local import TREE
from inventory.models import Inventory
from operations.models import DeadLetter
from tests.inventory.restocking import add_restocking_worker
from tests.inventory.shop_tasks import SYNC, add_role
from tests.lab.processes import Stack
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


def test_each_purchase_is_paid_once(stack: Stack, tmp_path: Path) -> None:
    stack.env["SHOP_TASKS"] = "1"
    tokens = json.loads(stack.manage("demo"))
    stack.start(workers=0)
    add_role(stack, "worker")
    add_restocking_worker(stack)
    run_env = tmp_path / "run.env"
    variables = {**tokens, "API_URL": stack.api_url, "SANDBOX_URL": stack.sandbox_url}
    run_env.write_text("".join(f"{name}={value}\n" for name, value in variables.items()))
    done = run_demo(run_env)
    assert done.returncode == 0, done.stdout + done.stderr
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
